//! Redis servers whose `INFO` lacks fields, as that of a managed service does.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::thread;

use tenure_lab::server::RedisServer;

use crate::examined::{assert_levels, examined};
use crate::support::{Launch, redis, tenure};

/// Returns the URL of a relay that hides fields of `INFO` by renaming them.
fn hiding(server: &RedisServer, fields: &'static [&'static str]) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("redis://{}?restart_wait=0&timeout=60s", listener.local_addr().unwrap());
    let address = server.address();
    thread::spawn(move || {
        while let Ok((client, _)) = listener.accept() {
            let server = TcpStream::connect(address).unwrap();
            relay(&client, &server, &[]);
            relay(&server, &client, fields);
        }
    });
    url
}

fn relay(from: &TcpStream, to: &TcpStream, fields: &'static [&'static str]) {
    let [mut from, mut to] = [from, to].map(|stream| stream.try_clone().unwrap());
    thread::spawn(move || {
        let mut buffer = vec![0; 1 << 16];
        while let Ok(count @ 1..) = from.read(&mut buffer) {
            for field in fields {
                let name = format!("\n{field}:");
                if let Some(at) = buffer[..count].windows(name.len()).position(|text| text == name.as_bytes())
                {
                    buffer[at + 1] = b'_';
                }
            }
            let _ = to.write_all(&buffer[..count]);
        }
        let _ = to.shutdown(Shutdown::Both);
    });
}

#[test]
fn doctor_approves_nothing_that_the_server_hides() {
    let server = redis(&["--maxmemory", "100mb", "--maxmemory-policy", "volatile-lru"]);
    let (json, _) = examined(&[&hiding(&server, &["maxmemory", "connected_clients"])]);
    assert_levels(&json, &[("eviction", "error"), ("connections", "note")]);
    let (json, _) = examined(&[&hiding(&server, &["maxmemory_policy"])]);
    assert_levels(&json, &[("eviction", "warning")]);
}

#[test]
fn only_a_reported_eviction_policy_is_rejected() {
    for (limit, policy, hidden, status) in [
        ("100mb", "volatile-lru", &["maxmemory"], 64),
        ("100mb", "volatile-lru", &["maxmemory_policy"], 0),
        ("100mb", "noeviction", &["maxmemory"], 0),
        ("0", "volatile-lru", &["connected_clients"], 0),
    ] {
        let server = redis(&["--maxmemory", limit, "--maxmemory-policy", policy]);
        let end = tenure(&["run", "--engine", &hiding(&server, hidden), "k", "--", "true"]).exits(status);
        assert_eq!(end.err.contains("accept=eviction"), status != 0, "{policy} without {hidden:?}: {end:?}");
    }
}
