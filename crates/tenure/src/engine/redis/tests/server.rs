//! A server for one test, and a raw client to inspect it.

use super::HANG;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use super::super::resp::{Incoming, Value, command};

pub(super) struct Server {
    port: u16,
    options: Vec<String>,
    dir: tempfile::TempDir,
    child: Option<Child>,
}

impl Server {
    pub(super) fn start() -> Server {
        Server::start_with(&[])
    }

    pub(super) fn start_with(options: &[&str]) -> Server {
        let port = Server::free_port();
        let options = options.iter().map(|option| (*option).to_owned()).collect();
        let mut server = Server { port, options, dir: tempfile::tempdir().unwrap(), child: None };
        server.run();
        server
    }

    /// Below the ports of outgoing connections, which could take it while the server is down, and of the test kit.
    pub(super) fn free_port() -> u16 {
        static NEXT: AtomicU16 = AtomicU16::new(0);
        let first = 10_000 + u16::try_from(std::process::id() % 49).unwrap() * 200;
        let mut ports = std::iter::repeat_with(|| first + NEXT.fetch_add(1, Ordering::Relaxed));
        ports.find(|port| is_free(*port)).unwrap()
    }

    pub(super) fn run(&mut self) {
        let program = std::env::var_os("TENURE_REDIS_SERVER").unwrap_or_else(|| "redis-server".into());
        let child = Command::new(program)
            .args(["--port", &self.port.to_string(), "--bind", "127.0.0.1"])
            .args(["--save", "", "--appendonly", "no"])
            .args(&self.options)
            .current_dir(self.dir.path())
            .stdout(Stdio::null())
            .spawn()
            .expect("redis-server is installed");
        self.child = Some(child);
        let over = Instant::now() + HANG;
        while TcpStream::connect(("127.0.0.1", self.port)).is_err() {
            assert!(Instant::now() < over, "the server does not start");
            std::thread::sleep(Duration::from_millis(5));
        }
        // The server opens its TLS port and its Unix socket after the plain port, and replies once all are open.
        self.raw().request(&["TIME"]);
    }

    pub(super) fn port(&self) -> u16 {
        self.port
    }

    pub(super) fn url(&self) -> String {
        format!("redis://127.0.0.1:{}", self.port)
    }

    /// The URL with `user:password`.
    pub(super) fn url_as(&self, login: &str) -> String {
        format!("redis://{login}@127.0.0.1:{}", self.port)
    }

    pub(super) fn raw(&self) -> Raw {
        Raw { stream: TcpStream::connect(("127.0.0.1", self.port)).unwrap(), incoming: Incoming::new() }
    }

    pub(super) fn freeze(&self) {
        self.signal(Signal::STOP);
    }

    pub(super) fn thaw(&self) {
        self.signal(Signal::CONT);
    }

    pub(super) fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            child.kill().unwrap();
            child.wait().unwrap();
        }
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(self.child.as_ref().unwrap()), signal).unwrap();
    }
}

/// Binds without listening: a child forked meanwhile would keep listening.
fn is_free(port: u16) -> bool {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind(([127, 0, 0, 1], port).into()).is_ok()
}

impl Drop for Server {
    fn drop(&mut self) {
        self.kill();
    }
}

pub(super) struct Raw {
    stream: TcpStream,
    incoming: Incoming,
}

impl Raw {
    pub(super) fn request(&mut self, words: &[&str]) -> Value {
        let words: Vec<&[u8]> = words.iter().map(|word| word.as_bytes()).collect();
        self.stream.write_all(&command(&words)).unwrap();
        loop {
            if let Some(value) = self.incoming.next().unwrap() {
                return value;
            }
            let count = self.stream.read(self.incoming.space()).unwrap();
            assert!(count > 0, "the server closed the raw connection");
            self.incoming.filled(count);
        }
    }

    pub(super) fn number(&mut self, words: &[&str]) -> i64 {
        match self.request(words) {
            Value::Int(number) => number,
            other => panic!("{words:?} answered {other:?}"),
        }
    }

    pub(super) fn text(&mut self, words: &[&str]) -> String {
        let answer = self.request(words);
        answer.parse().unwrap_or_else(|| panic!("{words:?} answered {answer:?}"))
    }

    pub(super) fn texts(&mut self, words: &[&str]) -> Vec<String> {
        let text = |item: &Value| item.parse().unwrap();
        self.request(words).list().unwrap().iter().map(text).collect()
    }

    /// Cuts the first connection whose line in the reply to `list` contains a text. Returns whether there was one.
    pub(super) fn kill_client(&mut self, list: &[&str], text: &str) -> bool {
        let clients = self.text(list);
        let line = clients.lines().find(|line| line.contains(text));
        let id = line.and_then(|line| line.strip_prefix("id=")?.split(' ').next());
        id.map(|id| self.number(&["CLIENT", "KILL", "ID", id])).is_some()
    }
}
