//! Commands whose standard input and output are pipes to the test.

use std::fs::File;
use std::io::{BufRead, BufReader, Read};
use std::process::{ChildStdin, ChildStdout, Stdio};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, poll};
use rustix::process::Signal;
use serde_json::Value;
use tenure_lab::patience::HANG;

use crate::support::{End, Launch, Running, Setup, tenure, with_long_timeout};

/// A command with piped input and output. Output is read only on demand. Dropping it closes the input, and ends the
/// command.
pub(crate) struct Piped {
    input: Option<ChildStdin>,
    running: Running,
    output: Option<BufReader<ChildStdout>>,
}

impl Piped {
    pub(crate) fn tenure(words: &[&str]) -> Piped {
        let mut running = Running::start(tenure(words).stdin(Stdio::piped()), Some(Stdio::piped()));
        let input = running.child.stdin.take();
        let output = running.child.stdout.take().map(BufReader::new);
        Piped { input, running, output }
    }

    pub(crate) fn hold(url: &str, words: &[&str]) -> Piped {
        Piped::tenure(&[&["hold", "--engine", url], words].concat())
    }

    /// Starts `tenure hold`, and waits for its grant.
    pub(crate) fn holding(url: &str, words: &[&str]) -> (Piped, Value) {
        let mut hold = Piped::hold(url, words);
        let granted = hold.event("granted");
        (hold, granted)
    }

    pub(crate) fn pid(&self) -> u32 {
        self.running.child.id()
    }

    pub(crate) fn line(&mut self) -> String {
        self.line_within(HANG).expect("a line")
    }

    /// Parses the next line as JSON, and checks its format version.
    pub(crate) fn json(&mut self) -> Value {
        let line = self.line();
        let value: Value = serde_json::from_str(&line).unwrap_or_else(|error| panic!("{error}: {line}"));
        assert_eq!(value["v"], 1, "{line}");
        assert!(line.starts_with(r#"{"v":1,"#), "{line}");
        value
    }

    /// The next event, which must have this name. On a busy machine even a free lock may take long enough for a
    /// `waiting` event, which is skipped before `granted`.
    pub(crate) fn event(&mut self, name: &str) -> Value {
        let mut event = self.json();
        while name == "granted" && event["event"] == "waiting" {
            event = self.json();
        }
        assert_eq!(event["event"], name, "{event}");
        event
    }

    /// Skips events until one has this name.
    pub(crate) fn until_event(&mut self, name: &str) -> Value {
        loop {
            let event = self.json();
            if event["event"] == name {
                return event;
            }
            eprintln!("skipped while waiting for {name}: {event}");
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
        let output = self.output.as_mut().unwrap();
        if output.buffer().is_empty() {
            let pipe = &mut [PollFd::new(output.get_ref(), PollFlags::IN)];
            let limit = within.try_into().unwrap();
            if rustix::io::retry_on_intr(|| poll(pipe, Some(&limit))).unwrap() == 0 {
                return None;
            }
        }
        output.lines().next().map(Result::unwrap)
    }

    pub(crate) fn input(&mut self) -> &mut ChildStdin {
        self.input.as_mut().unwrap()
    }

    pub(crate) fn close_input(&mut self) {
        self.input = None;
    }

    pub(crate) fn signal(&self, signal: Signal) {
        self.running.signal(signal);
    }

    /// Waits for the exit without closing the input. The result contains the output that has not been read yet.
    pub(crate) fn end(self) -> End {
        let mut end = self.running.end();
        if let Some(mut output) = self.output {
            output.read_to_string(&mut end.out).unwrap();
        }
        end
    }

    #[track_caller]
    pub(crate) fn exits(self, code: i32) -> End {
        self.end().exits(code)
    }

    /// Sends a signal, and waits for the exit.
    pub(crate) fn end_by(self, signal: Signal) -> End {
        self.signal(signal);
        self.end()
    }

    /// Writes into the pipe until it is full, on a thread that ends with its reader.
    pub(crate) fn fill_output(&self) {
        let mut pipe = File::options().write(true).open(format!("/proc/{}/fd/1", self.pid())).unwrap();
        std::thread::spawn(move || std::io::copy(&mut std::io::repeat(b' '), &mut pipe));
    }

    /// Reduces the capacity of the output pipe to one page.
    pub(crate) fn shrink_output_pipe(&self) {
        rustix::pipe::fcntl_setpipe_size(self.output.as_ref().unwrap().get_ref(), 4096).unwrap();
    }

    pub(crate) fn close_output(&mut self) {
        self.output = None;
    }

    /// Waits for the exit without reading the output, which may have no end.
    pub(crate) fn code(self) -> Option<i32> {
        self.running.end().status.code()
    }
}

/// The URLs of all engines of this build that exclude other processes.
pub(crate) fn urls(setup: &Setup) -> Vec<String> {
    let mut urls = Vec::new();
    let stores = setup.stores();
    let port = setup.server.address().port();
    for engine in tenure(&["engines", "--json"]).finish().rows() {
        match engine["name"].as_str().unwrap() {
            "memory" => {}
            // Their servers run only in the nightly target `cloud`.
            "kubernetes" | "s3" => {}
            "redis" => urls.push(setup.url()),
            "cluster" => urls.push(setup.with_test_prefix(&stores.cluster.url())),
            "redlock" => urls.push(with_long_timeout(&setup.redlock().url())),
            "sqlite" => urls.push(setup.sqlite()),
            "postgres" => urls.push(setup.with_test_prefix(&stores.postgres.url())),
            "postgres-session" => {
                urls.push(setup.with_test_prefix(&format!("{}?hold=session", stores.postgres.url())))
            }
            "mysql" => urls.push(setup.with_test_prefix(&stores.mariadb.url())),
            "etcd" => urls.push(setup.with_test_prefix(&format!("etcd://{}", stores.etcd.address()))),
            "zookeeper" => urls.push(format!("zk://{}/at-{port}?timeout=60s", stores.zookeeper.address())),
            other => panic!("{other} is not tried by these tests"),
        }
    }
    urls
}
