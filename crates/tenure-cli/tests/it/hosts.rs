//! URLs with several hosts, and names with several addresses.

use std::net::{SocketAddr, TcpListener};
use std::process::Command;
use std::time::Duration;

use tenure_lab::proxy::{Direction, Opaque, Proxy};
use tenure_lab::server::{PostgresOptions, PostgresServer};
use tokio::net::{TcpSocket, TcpStream};

use crate::examined::{assert_levels, levels};
use crate::support::{End, Launch, Running, Setup, init, silent_listener, tenure};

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

/// Starts a subcommand in a mount namespace, in which the setup's file `hosts` resolves names.
fn with_hosts(setup: &Setup, arguments: &str, url: &str) -> Running {
    let script = format!("mount --bind hosts /etc/hosts && exec $0 {arguments}");
    let mut command = Command::new("unshare");
    command.args(["-rm", "sh", "-c", &script, env!("CARGO_BIN_EXE_tenure")]).current_dir(setup.file(""));
    command.env("TENURE_URL", url).launch()
}

/// Forwards the connections of `address` to `server`, for as long as the runtime lives.
fn forward(address: (&str, u16), server: SocketAddr) -> tokio::runtime::Runtime {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_io().build().unwrap();
    let listener = runtime.block_on(tokio::net::TcpListener::bind(address)).unwrap();
    runtime.spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let mut server = TcpStream::connect(server).await.unwrap();
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut server).await });
        }
    });
    runtime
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
    for is_silent in [false, true] {
        let _silent = is_silent.then(|| silent_listener(("127.0.0.2", server.address().port())));
        let url = format!("{url}?timeout=5s");
        let seeking = format!("{url}&target_session_attrs=read-write");
        let mut seeker = with_hosts(&setup, "elect key -- true", &seeking);
        with_hosts(&setup, "elect key -- true", &url)
            .exits(69)
            .says("password authentication failed")
            .omits("listening");
        seeker.until_stderr_has("password authentication failed");
        assert!(seeker.is_running(), "the other address may be the primary");
    }
}

#[test]
fn administration_finds_the_primary_at_the_second_address_of_a_name() {
    let setup = Setup::new();
    let primary = PostgresServer::start(PostgresOptions::default()).unwrap();
    let standby = primary.standby().unwrap();
    let _second_address = forward(("127.0.0.2", standby.address().port()), primary.address());
    setup.write("hosts", "127.0.0.1 localhost\n127.0.0.2 localhost\n");
    let first_address = standby.url().replace("127.0.0.1", "localhost") + "?timeout=60s";
    with_hosts(&setup, "who", &first_address).exits(69).says("read-only replica");

    let url = first_address + "&target_session_attrs=read-write";
    with_hosts(&setup, "init", &url).exits(0).shows("ready for locks and fences");
    with_hosts(&setup, "init --only fence", &format!("{url}&schema=other")).exits(0);
    primary.sql("insert into other.marks values ('account', 'redis', '', 'k', 1024, 0)");
    with_hosts(&setup, "fence reset - account --force", &format!("{url}&schema=other"))
        .exits(0)
        .shows("reset \"account\"");
    let report = with_hosts(&setup, "doctor --json", &url).end().json();
    assert_eq!(levels(&report, "role"), [""; 0]);
    assert_levels(&report, &[("replicas", "warning")]);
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
