//! The command `seckill serve`, and a client for it.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::Value;
use tenure_testkit::patience::HANG;

pub(crate) fn free_port() -> u16 {
    tenure_testkit::server::free_port().unwrap()
}

pub(crate) fn until_ready(served: &Served) {
    let begun = Instant::now();
    while served.send("GET", "/ready", &[], "").is_none_or(|(status, _)| status != 200) {
        assert!(begun.elapsed() < HANG, "it does not get ready");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// A running `seckill serve`.
pub(crate) struct Served {
    pub(crate) child: Child,
    pub(crate) port: u16,
    pub(crate) url: String,
}

impl Served {
    pub(crate) fn start(database: &str, cache: &str, dies_at: Option<&str>) -> Served {
        Served::start_at(free_port(), database, cache, dies_at, &["--patience", "60", "--writers", "2"])
    }

    pub(crate) fn start_at(
        port: u16,
        database: &str,
        cache: &str,
        dies_at: Option<&str>,
        more: &[&str],
    ) -> Served {
        let mut command = Command::new(env!("CARGO_BIN_EXE_seckill"));
        command.args(["serve", "--dev", "--listen", &format!("127.0.0.1:{port}")]);
        command.args(more);
        command.env("SECKILL_DB", database).env("SECKILL_CACHE", cache).env("RUST_LOG", "off");
        command.env_remove("SECKILL_SECRET").env_remove("SECKILL_ADMIN_TOKEN").stdin(Stdio::null());
        if let Some(point) = dies_at {
            command.env("SECKILL_DIES_AT", point);
        }
        Served::ready(command, port)
    }

    /// A server that authenticates: `hush` signs buyers, `boss` is the operator's token.
    pub(crate) fn guarded(database: &str, more: &[&str]) -> Served {
        let port = free_port();
        let mut command = Command::new(env!("CARGO_BIN_EXE_seckill"));
        command.args(["serve", "--listen", &format!("127.0.0.1:{port}")]).args(more);
        command.env("SECKILL_DB", database).env("SECKILL_CACHE", "memory").env("RUST_LOG", "off");
        command.env("SECKILL_SECRET", "hush").env("SECKILL_ADMIN_TOKEN", "boss");
        Served::ready(command, port)
    }

    pub(crate) fn ready(mut command: Command, port: u16) -> Served {
        let served =
            Served { child: command.spawn().unwrap(), port, url: format!("http://127.0.0.1:{port}") };
        until_ready(&served);
        served
    }

    /// Returns status and body, or `None` without a response.
    pub(crate) fn send(
        &self,
        method: &str,
        path: &str,
        headers: &[&str],
        body: &str,
    ) -> Option<(u16, Value)> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.port)).ok()?;
        stream.set_read_timeout(Some(HANG)).unwrap();
        let (first, length) =
            (format!("{method} {path} HTTP/1.0"), format!("content-length: {}", body.len()));
        let lines = [&[&*first, "content-type: application/json", &length], headers, &["", body]].concat();
        stream.write_all(lines.join("\r\n").as_bytes()).ok()?;
        let mut response = String::new();
        // A server that refuses a body unread resets the connection after its response.
        let _ = stream.read_to_string(&mut response);
        let (head, body) = response.split_once("\r\n\r\n")?;
        let status = head.split(' ').nth(1)?.parse().ok()?;
        Some((status, serde_json::from_str(body).unwrap_or(Value::Null)))
    }

    pub(crate) fn open(&self, stock: u32) {
        let new = format!(
            r#"{{"id":"s","opens_at":0,"closes_at":9999999999999,"most_per_order":2,"pay_within_ms":600000,
                "stock":[{{"item":"tea","quantity":{stock}}}]}}"#
        );
        assert_eq!(self.send("POST", "/sales", &[], &new).unwrap().0, 201);
    }

    pub(crate) fn buy(&self, buyer: &str) -> Option<(u16, Value)> {
        self.buy_of("s", "tea", buyer)
    }

    /// One unit of an item.
    pub(crate) fn buy_of(&self, sale: &str, item: &str, buyer: &str) -> Option<(u16, Value)> {
        let (path, buyer) = (format!("/sales/{sale}/orders"), format!("x-buyer: {buyer}"));
        let one = format!(r#"[{{"item":"{item}","quantity":1}}]"#);
        self.send("POST", &path, &[&buyer, "idempotency-key: r"], &one)
    }
}

impl Drop for Served {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
