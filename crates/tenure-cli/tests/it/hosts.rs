//! The error of a URL with several hosts, and of a name with several addresses.

use std::net::{SocketAddr, TcpListener};
use std::process::Command;
use std::time::Duration;

use tenure_lab::proxy::{Direction, Opaque, Proxy};
use tenure_lab::server::{PostgresOptions, PostgresServer};
use tokio::net::TcpSocket;

use crate::support::{End, Launch, Setup, init, silent_listener, tenure};

/// Returns an address that refuses connections for as long as the socket lives.
fn closed_port() -> (SocketAddr, TcpSocket) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    (socket.local_addr().unwrap(), socket)
}

fn postgres_with_password() -> PostgresServer {
    PostgresServer::start(PostgresOptions { password: Some("right".to_owned()), ..Default::default() })
        .unwrap()
}

fn run(url: &str) -> End {
    tenure(&["run", "--engine", url, "key", "--", "true"]).finish()
}

#[track_caller]
fn assert_in_order(end: &End, parts: &[&str]) {
    let mut rest = end.err.as_str();
    for part in parts {
        rest = rest.split_once(part).unwrap_or_else(|| panic!("{part:?} is missing or misplaced: {end:?}")).1;
    }
}

#[test]
fn every_engine_names_each_host_with_its_cause_in_the_order_of_the_url() {
    let silent_server = TcpListener::bind("127.0.0.1:0").unwrap();
    let silent = silent_server.local_addr().unwrap().to_string();
    let closed = [closed_port(), closed_port()];
    let [second, third] = [closed[0].0.to_string(), closed[1].0.to_string()];
    for (scheme, rest, silence, refusal) in [
        ("postgres", "/db?", "no connection within", "no server is listening"),
        ("etcd", "?", "did not answer", "refused"),
        ("zk", "/locks?", "did not answer", "refused"),
        ("redis+cluster", "?", "within", "refused"),
        ("redis+sentinel", "?master=m&", "did not reply", "refused"),
        ("redlock", "?", "within", "refused"),
    ] {
        let end = run(&format!("{scheme}://app:secret@{silent},{second},{third}{rest}timeout=1s")).exits(69);
        // The message may begin with the redacted URL.
        let end = End { err: end.err.replace(&format!("{silent},{second},{third}"), ""), ..end };
        assert_in_order(end.omits("secret"), &[&silent, silence, &second, refusal, &third, refusal]);
    }
}

#[test]
fn a_host_that_is_down_does_not_hide_a_wrong_password() {
    let server = postgres_with_password();
    let (closed, _socket) = closed_port();
    let url = server.url().replace("right", "wrong");
    let url = url.replace(&server.address().to_string(), &format!("{},{closed}", server.address()));
    for words in [&["who"][..], &["init"], &["fence", "show", "-"]] {
        let end = tenure(words).env("TENURE_URL", format!("{url}?timeout=60s")).exits(69);
        assert_in_order(&end, &["password authentication failed", &closed.to_string()]);
    }
    // The host that is down may be the primary, so a candidate keeps trying.
    let mut candidate = tenure(&["elect", "--engine", &url, "key", "--", "true"]).launch();
    candidate.until_stderr_has("password authentication failed");
    assert!(candidate.is_running());
}

#[test]
fn a_servers_answer_takes_precedence_over_the_other_addresses_of_its_name() {
    let setup = Setup::new();
    let server = postgres_with_password();
    let url = server.url().replace("right", "wrong").replace("127.0.0.1", "localhost");
    setup.write("hosts", "127.0.0.1 localhost\n127.0.0.2 localhost\n");
    let with_hosts = |script: &str, url: &str| {
        let script = format!("mount --bind hosts /etc/hosts && exec $0 {script}");
        let mut command = Command::new("unshare");
        command.args(["-rm", "sh", "-c", &script, env!("CARGO_BIN_EXE_tenure")]).current_dir(setup.file(""));
        command.env("TENURE_URL", url).launch()
    };
    for is_silent in [false, true] {
        let _silent = is_silent.then(|| silent_listener(("127.0.0.2", server.address().port())));
        let url = format!("{url}?timeout=5s");
        let seeking = format!("{url}&target_session_attrs=read-write");
        let mut seeker = with_hosts("elect key -- true", &seeking);
        with_hosts("elect key -- true", &url)
            .exits(69)
            .says("password authentication failed")
            .omits("listening");
        seeker.until_stderr_has("password authentication failed");
        assert!(seeker.is_running(), "the other address may be the primary");
    }
}

#[test]
fn a_second_postgres_host_leaves_each_step_of_a_login_its_whole_timeout() {
    let server = PostgresServer::start(PostgresOptions::default()).unwrap();
    init(&server.url());
    let slow = Proxy::start(server.address(), Opaque).unwrap();
    slow.delay(Direction::Reply, Duration::from_millis(3200));
    let (closed, _socket) = closed_port();
    let hosts = format!("{},{closed}", slow.address());
    let url = server.url().replace(&server.address().to_string(), &hosts) + "?timeout=6s";
    let listing = tenure(&["fence", "show", &url]).launch();
    let who = tenure(&["who", "--engine", &url]).launch();
    // Only the first steps of the logins are slow, which keeps the test short.
    std::thread::sleep(Duration::from_secs(6));
    slow.delay(Direction::Reply, Duration::ZERO);
    who.exits(0);
    listing.exits(0);
}

#[test]
fn a_long_timeout_does_not_prolong_the_wait_for_a_silent_first_postgres_host() {
    let server = PostgresServer::start(PostgresOptions::default()).unwrap();
    init(&server.url());
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let hosts = format!("{},{}", silent.local_addr().unwrap(), server.address());
    let url = server.url().replace(&server.address().to_string(), &hosts) + "?timeout=10m";
    tenure(&["fence", "show", &url]).exits(0);
}
