//! Commands whose standard input and output are pipes to the test.

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Seek, SeekFrom};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tenure_testkit::patience::HANG;

use crate::support::{Bench, End, patient, tenure, until};

/// A command with piped input and output. Dropping it ends the command.
pub(crate) struct Piped {
    child: Child,
    input: Option<ChildStdin>,
    lines: Receiver<String>,
    err: File,
}

impl Piped {
    pub(crate) fn tenure(words: &[&str]) -> Piped {
        let (child, err) = start(tenure(words));
        Piped::of(child, err)
    }

    fn of(mut child: Child, err: File) -> Piped {
        let (sender, lines) = channel();
        let output = BufReader::new(child.stdout.take().unwrap());
        std::thread::spawn(move || {
            for line in output.lines() {
                let Ok(line) = line else { return };
                if sender.send(line).is_err() {
                    return;
                }
            }
        });
        Piped { input: child.stdin.take(), child, lines, err }
    }

    pub(crate) fn hold(url: &str, words: &[&str]) -> Piped {
        Piped::tenure(&[&["hold", "--engine", url], words].concat())
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    pub(crate) fn line(&mut self) -> String {
        self.lines.recv_timeout(HANG).unwrap_or_else(|error| panic!("no line: {error}: {}", self.stderr()))
    }

    /// The next line, which is JSON of this version.
    pub(crate) fn json(&mut self) -> Value {
        let line = self.line();
        let value: Value = serde_json::from_str(&line).unwrap_or_else(|error| panic!("{error}: {line}"));
        assert_eq!(value["v"], 1, "{line}");
        assert!(line.starts_with(r#"{"v":1,"#), "{line}");
        value
    }

    /// The next event, which must have this name. On a busy machine even a free lock may take long enough for a `waiting` event,
    /// which is skipped before `granted`.
    pub(crate) fn event(&mut self, name: &str) -> Value {
        let mut event = self.json();
        while name == "granted" && event["event"] == "waiting" {
            event = self.json();
        }
        assert_eq!(event["event"], name, "{event}");
        event
    }

    /// Waits for an event, passing over others.
    pub(crate) fn until_event(&mut self, name: &str) -> Value {
        loop {
            let event = self.json();
            if event["event"] == name {
                return event;
            }
        }
    }

    /// The first `waiting` event that has this field. With a slow store, earlier events are written before its reply.
    pub(crate) fn waiting_with(&mut self, field: &str) -> Value {
        loop {
            let event = self.event("waiting");
            if !event[field].is_null() {
                return event;
            }
        }
    }

    /// The next line, if one arrives in time. Most callers expect none.
    pub(crate) fn line_within(&mut self, within: Duration) -> Option<String> {
        self.lines.recv_timeout(within).ok()
    }

    pub(crate) fn input(&mut self) -> &mut ChildStdin {
        self.input.as_mut().unwrap()
    }

    pub(crate) fn close_input(&mut self) {
        self.input = None;
    }

    pub(crate) fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }

    /// Standard error so far.
    pub(crate) fn stderr(&mut self) -> String {
        let mut text = String::new();
        self.err.seek(SeekFrom::Start(0)).unwrap();
        self.err.read_to_string(&mut text).unwrap();
        text
    }

    /// Waits for the exit. The result has the output that was not read yet.
    pub(crate) fn end(mut self) -> End {
        until("it ends", || self.child.try_wait().unwrap().is_some());
        let status = self.child.wait().unwrap();
        let out = self.lines.iter().map(|line| line + "\n").collect();
        End { status, out, err: self.stderr() }
    }
}

impl Drop for Piped {
    fn drop(&mut self) {
        self.input = None;
        end_now(&mut self.child);
    }
}

fn end_now(child: &mut Child) {
    if matches!(child.try_wait(), Ok(None)) {
        let _ = kill_process(Pid::from_child(child), Signal::TERM);
        let _ = child.wait();
    }
}

fn start(mut command: Command) -> (Child, File) {
    let err = tempfile::tempfile().unwrap();
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(err.try_clone().unwrap());
    (command.spawn().unwrap(), err)
}

/// A command whose output is read by hand, so that it can be closed.
pub(crate) struct Raw {
    child: Child,
    output: Option<BufReader<ChildStdout>>,
}

impl Raw {
    pub(crate) fn tenure(words: &[&str]) -> Raw {
        let (mut child, _) = start(tenure(words));
        let output = child.stdout.take().map(BufReader::new);
        Raw { child, output }
    }

    pub(crate) fn line(&mut self) -> String {
        let mut line = String::new();
        self.output.as_mut().unwrap().read_line(&mut line).unwrap();
        line
    }

    /// Reads the `granted` event, which on a busy machine may follow `waiting` events.
    pub(crate) fn granted(&mut self) {
        let mut line = self.line();
        while line.contains("waiting") {
            line = self.line();
        }
        assert!(line.contains("granted"), "{line}");
    }

    /// Writes into the pipe until it is full, on a thread that ends with its reader.
    pub(crate) fn fill_output(&self) {
        let mut pipe = File::options().write(true).open(format!("/proc/{}/fd/1", self.child.id())).unwrap();
        std::thread::spawn(move || std::io::copy(&mut std::io::repeat(b' '), &mut pipe));
    }

    /// Makes the pipe hold no more than a page.
    pub(crate) fn narrow_output(&self) {
        rustix::pipe::fcntl_setpipe_size(self.output.as_ref().unwrap().get_ref(), 4096).unwrap();
    }

    pub(crate) fn close_input(&mut self) {
        self.child.stdin = None;
    }

    pub(crate) fn close_output(&mut self) {
        self.output = None;
    }

    pub(crate) fn code(mut self) -> Option<i32> {
        until("it ends", || self.child.try_wait().unwrap().is_some());
        self.child.wait().unwrap().code()
    }
}

impl Drop for Raw {
    fn drop(&mut self) {
        end_now(&mut self.child);
    }
}

/// The URLs of all engines of this build that exclude other processes.
pub(crate) fn urls(bench: &Bench) -> Vec<String> {
    let engines = crate::support::end_of(tenure(&["engines", "--json"])).out;
    let (mut urls, stores) = (Vec::new(), bench.stores());
    for line in engines.lines() {
        let engine: Value = serde_json::from_str(line).unwrap();
        match engine["name"].as_str().unwrap() {
            "memory" => {}
            "redis" => urls.push(bench.url()),
            "cluster" => urls.push(bench.apart(&stores.cluster.url())),
            "redlock" => urls.push(patient(&bench.redlock().url())),
            "sqlite" => urls.push(format!("sqlite:{}", bench.file("locks.sqlite").display())),
            "postgres" => urls.push(bench.apart(&stores.postgres.url())),
            "postgres-session" => urls.push(bench.apart(&format!("{}?hold=session", stores.postgres.url()))),
            "mysql" => urls.push(bench.apart(&stores.mariadb.url())),
            "etcd" => urls.push(bench.apart(&format!("etcd://{}", stores.etcd.address()))),
            "zookeeper" => urls.push(format!(
                "zk://{}/at-{}?timeout=60s",
                stores.zookeeper.address(),
                bench.server.address().port()
            )),
            other => panic!("{other} is not tried by these tests"),
        }
    }
    urls
}
