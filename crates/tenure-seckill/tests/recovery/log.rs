//! A named pipe for a program's standard error, whose reader can stall, go away and return.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use rustix::fs::{CWD, Mode, OFlags, mkfifoat, open};
use tempfile::TempDir;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Collector {
    Reading,
    Blocked,
    Gone,
}

pub(crate) struct Log {
    folder: TempDir,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    reader: Option<File>,
    is_blocked: bool,
    bytes: Vec<u8>,
}

impl Log {
    pub(crate) fn new() -> Log {
        let log = Log { folder: TempDir::new().unwrap(), state: Arc::default() };
        mkfifoat(CWD, log.path(), Mode::RWXU).unwrap();
        log.set(Collector::Reading);
        let state = Arc::downgrade(&log.state);
        thread::spawn(move || {
            while let Some(state) = state.upgrade() {
                if let State { reader: Some(reader), is_blocked: false, bytes } = &mut *state.lock().unwrap()
                {
                    // The read ends with an error when the pipe is empty.
                    let _ = reader.read_to_end(bytes);
                }
                thread::sleep(Duration::from_millis(100));
            }
        });
        log
    }

    fn path(&self) -> PathBuf {
        self.folder.path().join("log")
    }

    fn open(&self, flags: OFlags) -> File {
        open(self.path(), flags | OFlags::CLOEXEC, Mode::empty()).unwrap().into()
    }

    pub(crate) fn writer(&self) -> File {
        self.open(OFlags::WRONLY)
    }

    pub(crate) fn set(&self, collector: Collector) {
        let mut state = self.state.lock().unwrap();
        state.reader = (collector != Collector::Gone).then(|| self.open(OFlags::RDONLY | OFlags::NONBLOCK));
        state.is_blocked = collector == Collector::Blocked;
        if state.is_blocked {
            let mut filler = self.open(OFlags::WRONLY | OFlags::NONBLOCK);
            while filler.write(b"\0").is_ok() {}
        }
    }

    pub(crate) fn take_text(&self) -> String {
        String::from_utf8_lossy(&std::mem::take(&mut self.state.lock().unwrap().bytes)).replace('\0', "")
    }
}
