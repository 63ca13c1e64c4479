//! A real Redis server whose wall clock the simulator sets, and blocking connections to it.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::net::Shutdown;
use std::os::unix::fs::FileExt as _;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::io::Errno;
use rustix::net::{RecvFlags, recv};
use tempfile::TempDir;
use tenure_lab::patience::{HANG, pause};
use tenure_lab::raw::resp;
use tenure_lab::server::{Process, RedisServer, tail};

use super::first_word;
use crate::wire::store::EPOCH;

const READ_BYTES: usize = 4096;

/// A connection to a server.
pub(super) struct Socket {
    stream: UnixStream,
    unread: Vec<u8>,
}

impl Socket {
    fn open(folder: &Path) -> io::Result<Socket> {
        let stream = UnixStream::connect(folder.join("socket"))?;
        stream.set_read_timeout(Some(HANG))?;
        Ok(Socket { stream, unread: Vec::new() })
    }

    pub(super) fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.write_all(bytes)
    }

    /// Waits for the next value.
    pub(super) fn next(&mut self) -> io::Result<Vec<u8>> {
        loop {
            if let Some(value) = self.pop() {
                return Ok(value);
            }
            let mut chunk = [0; READ_BYTES];
            match self.stream.read(&mut chunk) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(count) => self.unread.extend_from_slice(&chunk[..count]),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns the values that the server has already written.
    pub(super) fn drain(&mut self) -> io::Result<Vec<Vec<u8>>> {
        let mut chunk = [0; READ_BYTES];
        loop {
            match recv(&self.stream, &mut chunk, RecvFlags::DONTWAIT) {
                Ok((0, _)) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok((count, _)) => self.unread.extend_from_slice(&chunk[..count]),
                Err(Errno::AGAIN) => return Ok(std::iter::from_fn(|| self.pop()).collect()),
                Err(error) => return Err(error.into()),
            }
        }
    }

    fn pop(&mut self) -> Option<Vec<u8>> {
        let length = resp::length(&self.unread)?;
        let rest = self.unread.split_off(length);
        Some(std::mem::replace(&mut self.unread, rest))
    }

    /// Closes the connection, and waits until the server has, so that no later step races with the end of its
    /// subscriptions.
    pub(super) fn close(mut self) -> io::Result<()> {
        self.stream.shutdown(Shutdown::Write)?;
        self.stream.read_to_end(&mut self.unread).map(drop)
    }
}

/// A server that listens only on a Unix socket, and stores nothing on disk.
pub(super) struct Server {
    /// The simulator's own connection.
    control: Socket,
    clock: File,
    pub(super) version: String,
    _process: Process,
    // Declared after the process, because fields are dropped in order.
    folder: TempDir,
}

impl Server {
    pub(super) fn start() -> io::Result<Server> {
        let folder = tempfile::Builder::new().prefix("tenure-wire-").tempdir()?;
        let path = folder.path();
        let clock = File::create(path.join("clock"))?;
        write_time(&clock, EPOCH)?;
        compile_clock(path)?;
        let mut command = Command::new(RedisServer::program());
        command.args(["--port", "0", "--save", "", "--appendonly", "no"]);
        command.arg("--unixsocket").arg(path.join("socket")).arg("--dir").arg(path);
        // The C library's allocator must override the server's, which reads the time while the process is being loaded.
        command.env("LD_PRELOAD", format!("{}:libc.so.6", path.join("clock.so").display()));
        command.env("TENURE_WIRE_CLOCK", path.join("clock"));
        let mut process = Process::start(command, &path.join("log"), Some(path))?;
        let control = wait_for_socket(&mut process, path)?;
        let mut server = Server { control, clock, version: String::new(), _process: process, folder };
        let info = String::from_utf8_lossy(&server.call(&[b"INFO", b"server"])?).into_owned();
        server.version =
            info.lines().find_map(|line| line.strip_prefix("redis_version:")).unwrap_or_default().to_owned();
        if first_word(&server.call(&[b"TIME"])?) != EPOCH.as_secs().to_string().as_bytes() {
            return Err(io::Error::other("the Redis server does not use the preloaded clock"));
        }
        Ok(server)
    }

    pub(super) fn connect(&self) -> io::Result<Socket> {
        Socket::open(self.folder.path())
    }

    pub(super) fn set_time(&self, since_1970: Duration) -> io::Result<()> {
        write_time(&self.clock, since_1970)
    }

    /// Runs a command on the simulator's own connection. An error reply is an error.
    pub(super) fn call(&mut self, words: &[&[u8]]) -> io::Result<Vec<u8>> {
        self.control.write(&resp::command(words))?;
        let reply = self.control.next()?;
        if reply.starts_with(b"-") {
            let name = String::from_utf8_lossy(words[0]);
            return Err(io::Error::other(format!("{name}: {}", String::from_utf8_lossy(&reply))));
        }
        Ok(reply)
    }
}

fn write_time(clock: &File, since_1970: Duration) -> io::Result<()> {
    let micros = i64::try_from(since_1970.as_micros()).map_err(io::Error::other)?;
    clock.write_all_at([micros.to_ne_bytes(); 2].as_flattened(), 0)
}

/// Builds the clock library. libfaketime would parse its file at every reading, which would take most of a run's time.
fn compile_clock(folder: &Path) -> io::Result<()> {
    std::fs::write(folder.join("clock.c"), include_str!("clock.c"))?;
    let mut compiler = Command::new("cc");
    compiler.current_dir(folder).args(["-O1", "-shared", "-fPIC", "-o", "clock.so", "clock.c"]);
    let output =
        compiler.output().map_err(|error| io::Error::other(format!("cc cannot be started: {error}")))?;
    if !output.status.success() {
        return Err(io::Error::other(format!("cc failed: {}", String::from_utf8_lossy(&output.stderr))));
    }
    Ok(())
}

fn wait_for_socket(process: &mut Process, folder: &Path) -> io::Result<Socket> {
    let begun = Instant::now();
    while process.ended()?.is_none() && begun.elapsed() < HANG {
        if let Ok(socket) = Socket::open(folder) {
            return Ok(socket);
        }
        std::thread::sleep(pause(begun));
    }
    let log = tail(&std::fs::read_to_string(folder.join("log"))?);
    Err(io::Error::other(format!("redis-server did not start; its log ends:\n{log}")))
}
