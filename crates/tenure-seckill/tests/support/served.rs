//! The command `seckill serve`, and a client for it.

use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::time::Instant;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tenure_lab::patience::{HANG, pause};
use tenure_lab::raw::dial;
use tenure_lab::raw::http::{Reply, Request};
use tenure_seckill::http::signed;
use tenure_seckill::now_ms;

/// The secrets of a server [with authentication](Served::with_auth).
pub(crate) const SECRET: &str = "hush-0123456789abcdef";
pub(crate) const ADMIN_TOKEN: &str = "boss-0123456789abcdef";
/// The operator's header for such a server.
pub(crate) const OPERATOR: &str = "authorization: Bearer boss-0123456789abcdef";
/// A closing time that is never reached.
pub(crate) const FAR_FUTURE: i64 = 9_999_999_999_999;

/// Returns a buyer's signed header for a server with authentication.
pub(crate) fn buyer_header(buyer: &str) -> String {
    format!("authorization: {}", signed(SECRET, buyer, now_ms() / 1000 + 3600))
}

/// A basket, or the stock of a sale.
pub(crate) fn items(items: &[(&str, u32)]) -> Value {
    items.iter().map(|(item, quantity)| json!({ "item": item, "quantity": quantity })).collect()
}

/// The request that opens a sale.
pub(crate) fn new_sale(id: &str, (opens_at, closes_at): (i64, i64), stock: &[(&str, u32)]) -> Value {
    json!({ "id": id, "opens_at": opens_at, "closes_at": closes_at, "most_per_order": 2,
        "pay_within_ms": 3_600_000, "stock": items(stock) })
}

pub(crate) fn free_port() -> u16 {
    tenure_lab::server::free_port().unwrap()
}

/// Polls until the condition holds.
pub(crate) fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < HANG, "timed out waiting until {what}");
        std::thread::sleep(pause(started));
    }
}

/// The program under test, without secrets.
pub(crate) fn seckill(words: &[&str]) -> Command {
    command_of(Path::new(env!("CARGO_BIN_EXE_seckill")), words)
}

/// Another build of the program, without secrets.
pub(crate) fn command_of(program: &Path, words: &[&str]) -> Command {
    let mut command = Command::new(program);
    command.args(words).env_remove("SECKILL_SECRET").env_remove("SECKILL_ADMIN_TOKEN").stdin(Stdio::null());
    command
}

/// The report that a command has printed.
pub(crate) fn report(end: &Output) -> Value {
    serde_json::from_slice(&end.stdout).unwrap_or_else(|_| panic!("{end:?}"))
}

/// Asserts that a command has exited with status 69, and that its error message contains `why`.
#[track_caller]
pub(crate) fn assert_failed(end: &Output, why: &str) {
    assert!(end.status.code() == Some(69) && String::from_utf8_lossy(&end.stderr).contains(why), "{end:?}");
}

/// `seckill serve` on a database and a cache.
pub(crate) fn serve(database: &str, cache: &str) -> Command {
    serve_with(Path::new(env!("CARGO_BIN_EXE_seckill")), database, cache)
}

pub(crate) fn serve_with(program: &Path, database: &str, cache: &str) -> Command {
    let mut command = command_of(program, &["serve"]);
    command.env("SECKILL_DB", database).env("SECKILL_CACHE", cache).env("RUST_LOG", "off");
    command
}

/// A raw response.
pub(crate) struct Answer {
    pub(crate) status: u16,
    head: String,
    pub(crate) body: String,
}

impl Answer {
    pub(crate) fn header(&self, name: &str) -> &str {
        let mut headers = self.head.lines().filter_map(|line| line.split_once(": "));
        headers.find(|(known, _)| *known == name).map_or("", |(_, value)| value)
    }

    pub(crate) fn json(self) -> (u16, Value) {
        (self.status, serde_json::from_str(&self.body).unwrap_or(Value::Null))
    }
}

/// A file that receives the log of a command.
pub(crate) struct Log(tempfile::NamedTempFile);

impl Log {
    pub(crate) fn of(command: &mut Command) -> Log {
        let file = tempfile::NamedTempFile::new().unwrap();
        command.env("RUST_LOG", "info,sqlx=error").stderr(file.reopen().unwrap());
        Log(file)
    }

    pub(crate) fn text(&self) -> String {
        std::fs::read_to_string(&self.0).unwrap()
    }
}

/// A running `seckill serve`.
pub(crate) struct Served {
    pub(crate) child: Child,
    pub(crate) port: u16,
    pub(crate) url: String,
}

impl Served {
    /// Starts the command, and does not wait for it.
    pub(crate) fn spawn(command: &mut Command, port: u16) -> Served {
        let child = command.args(["--listen", &format!("127.0.0.1:{port}")]).spawn().unwrap();
        Served { child, port, url: format!("http://127.0.0.1:{port}") }
    }

    /// Starts the command, and waits until it can sell.
    pub(crate) fn ready(command: &mut Command) -> Served {
        let served = Served::spawn(command, free_port());
        served.until_ready();
        served
    }

    /// Starts a server with a long timeout and without authentication.
    pub(crate) fn start(database: &str, cache: &str) -> Served {
        Served::ready(serve(database, cache).args(["--dev", "--patience", "60", "--writers", "2"]))
    }

    /// Starts a server with authentication.
    pub(crate) fn with_auth(database: &str, more: &[&str]) -> Served {
        let secrets = [("SECKILL_SECRET", SECRET), ("SECKILL_ADMIN_TOKEN", ADMIN_TOKEN)];
        Served::ready(serve(database, "memory").envs(secrets).args(more))
    }

    pub(crate) fn until_ready(&self) {
        let is_ready = || self.answer("GET", "/ready", &[], "").is_some_and(|answer| answer.status == 200);
        wait_until("the server is ready", is_ready);
    }

    pub(crate) fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }

    /// Sends a request, and returns `None` if there is no response. The length of the body is added, unless a
    /// header states one.
    pub(crate) fn answer(&self, method: &str, path: &str, headers: &[&str], body: &str) -> Option<Answer> {
        let mut request = Request::new(method, path).header("content-type", "application/json").body(body);
        for header in headers {
            let (name, value) = header.split_once(':').expect("a header must contain a colon");
            request = request.header(name, value.trim_start_matches(' '));
        }
        let stream = dial(SocketAddr::from(([127, 0, 0, 1], self.port)), HANG).ok()?;
        let Reply { status, head, body } = request.allow_abrupt_close().send(stream).ok()?;
        Some(Answer { status, head, body })
    }

    /// Returns status and body.
    #[track_caller]
    pub(crate) fn send(&self, method: &str, path: &str, headers: &[&str], body: &str) -> (u16, Value) {
        self.answer(method, path, headers, body).expect("a response").json()
    }

    #[track_caller]
    pub(crate) fn get(&self, path: &str) -> (u16, Value) {
        self.send("GET", path, &[], "")
    }

    /// Reads a sale without the node's time, which differs in each response.
    #[track_caller]
    pub(crate) fn terms(&self, sale: &str) -> Value {
        let (status, mut terms) = self.get(&format!("/sales/{sale}"));
        assert!(status == 200 && terms.as_object_mut().unwrap().remove("now").is_some(), "{terms}");
        terms
    }

    /// Opens the sale named `s`, with `units` units of tea.
    pub(crate) fn open(&self, units: u32) {
        let new = new_sale("s", (0, FAR_FUTURE), &[("tea", units)]).to_string();
        assert_eq!(self.send("POST", "/sales", &[OPERATOR], &new).0, 201);
    }

    pub(crate) fn buy(&self, buyer: &str) -> Option<(u16, Value)> {
        self.buy_of("s", &[("tea", 1)], &format!("x-buyer: {buyer}"))
    }

    /// Orders one unit of tea, and repeats the request until its outcome is final.
    pub(crate) fn buy_until_decided(&self, buyer: &str) -> (u16, Value) {
        let mut answer = (0, Value::Null);
        wait_until("the order is decided", || {
            answer = self.buy(buyer).unwrap();
            ![429, 503].contains(&answer.0)
        });
        answer
    }

    /// Returns the value of a sample in `/metrics`, or 0 if there is none.
    pub(crate) fn metric(&self, sample: &str) -> u64 {
        let metrics = self.answer("GET", "/metrics", &[], "").unwrap().body;
        metrics.lines().find_map(|line| line.strip_prefix(sample)?.trim().parse().ok()).unwrap_or(0)
    }

    /// `proof` is the header that names the buyer.
    pub(crate) fn buy_of(&self, sale: &str, basket: &[(&str, u32)], proof: &str) -> Option<(u16, Value)> {
        let path = format!("/sales/{sale}/orders");
        let basket = items(basket).to_string();
        self.answer("POST", &path, &[proof, "idempotency-key: r"], &basket).map(Answer::json)
    }
}

impl Drop for Served {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("the service at {} ended with: {:?}", self.url, self.child.try_wait());
        }
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
