//! The faults that the proxy injects, and how it divides a stream into messages.

mod framing;

use std::io::{self, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use tenure_lab::patience::HANG;
use tenure_lab::proxy::{Direction, Http2, Jute, Kind, Pg, Protocol as _, Proxy, Resp, Verdict};
use tenure_lab::raw::redis::{Raw, Value};
use tenure_lab::server::{RedisOptions, RedisServer};

use crate::servers::text;
use crate::support::{command, wait_for};

const LIMIT: Duration = Duration::from_millis(300);

struct Setup {
    server: RedisServer,
    proxy: Proxy,
}

impl Setup {
    fn new() -> Setup {
        let server = RedisServer::start(RedisOptions::default()).unwrap();
        let proxy = Proxy::start(server.address(), Resp).unwrap();
        Setup { server, proxy }
    }

    fn client(&self) -> Raw {
        Raw::connect(self.proxy.address(), None, 0, HANG).unwrap()
    }

    /// A client that has had one reply, and expects none from now on.
    fn client_with_short_timeout(&self) -> Raw {
        let stream = TcpStream::connect(self.proxy.address()).unwrap();
        stream.set_read_timeout(Some(HANG)).unwrap();
        let mut client = Raw::over(stream.try_clone().unwrap());
        client.demand(&["PING"]).unwrap();
        stream.set_read_timeout(Some(LIMIT)).unwrap();
        client
    }

    /// Waits for the effect of a request whose reply was not received.
    fn wait_for_value(&self, key: &str, value: &str) {
        wait_for(&format!("{key} becomes {value}"), HANG, || {
            (self.stored_value(key) == text(value)).then_some(())
        });
    }

    fn stored_value(&self, key: &str) -> Value {
        command(&self.server, &["GET", key])
    }
}

fn timed_out(result: &io::Result<Value>) -> bool {
    let kinds = [io::ErrorKind::WouldBlock, io::ErrorKind::TimedOut];
    result.as_ref().is_err_and(|error| kinds.contains(&error.kind()))
}

fn closed(result: &io::Result<Value>) -> bool {
    result.as_ref().is_err_and(|error| error.kind() != io::ErrorKind::WouldBlock)
}

#[test]
fn messages_pass_and_are_counted() {
    let setup = Setup::new();
    let mut client = setup.client();
    for _ in 0..100 {
        assert_eq!(client.ask(&["PING"]).unwrap(), text("PONG"));
    }
    let large = "x".repeat(300_000);
    client.demand(&["SET", "a", &large]).unwrap();
    assert_eq!(client.ask(&["GET", "a"]).unwrap(), text(&large));
    assert_eq!((setup.proxy.requests(), setup.proxy.replies()), (102, 102));
    assert_eq!((setup.proxy.connections(), setup.proxy.open()), (1, 1));
}

#[test]
fn cut_ends_connections_and_refuse_ends_new_ones() {
    let setup = Setup::new();
    let mut client = setup.client();
    client.demand(&["PING"]).unwrap();
    setup.proxy.cut();
    assert!(closed(&client.ask(&["PING"])));
    assert_eq!(setup.client().ask(&["PING"]).unwrap(), text("PONG"));
    setup.proxy.refuse(true);
    assert!(closed(&setup.client().ask(&["PING"])));
    setup.proxy.refuse(false);
    assert_eq!(setup.client().ask(&["PING"]).unwrap(), text("PONG"));
}

#[test]
fn a_cut_reply_comes_after_the_request_took_effect() {
    let setup = Setup::new();
    setup.proxy.rule(|message| if message.answers("SET") { Verdict::Cut } else { Verdict::Pass });
    assert!(closed(&setup.client().ask(&["SET", "a", "1"])));
    assert_eq!(setup.stored_value("a"), text("1"));
}

#[test]
fn a_cut_request_never_takes_effect() {
    let setup = Setup::new();
    setup.proxy.rule(|message| {
        let cut = message.direction == Direction::Request && message.holds("set");
        if cut { Verdict::Cut } else { Verdict::Pass }
    });
    assert!(closed(&setup.client().ask(&["SET", "a", "1"])));
    assert_eq!(setup.stored_value("a"), Value::Nil);
}

#[tokio::test]
async fn stalled_requests_arrive_in_order_after_their_client_has_gone() {
    let setup = Setup::new();
    let stall = setup.proxy.stall(Direction::Request, |request| request.holds("APPEND"));
    let mut client = TcpStream::connect(setup.proxy.address()).unwrap();
    for digit in 1..=4 {
        write!(client, "*3\r\n$6\r\nAPPEND\r\n$1\r\na\r\n$1\r\n{digit}\r\n").unwrap();
    }
    drop(client);
    wait_for("the requests are held", HANG, || (setup.proxy.requests() == 4).then_some(()));
    // Another connection works meanwhile, and overtakes them.
    setup.client().demand(&["SET", "a", "0"]).unwrap();
    assert_eq!(setup.stored_value("a"), text("0"));
    assert_eq!(stall.deliver().await.unwrap().sent, 4);
    setup.wait_for_value("a", "01234");
}

#[tokio::test]
async fn a_stalled_reply_is_held_after_its_request_took_effect() {
    let setup = Setup::new();
    let stall = setup.proxy.stall(Direction::Reply, |request| request.holds("SET"));
    let mut client = setup.client_with_short_timeout();
    assert!(timed_out(&client.ask(&["SET", "a", "1"])));
    setup.wait_for_value("a", "1");
    wait_for("the reply is held", HANG, || stall.held_for());
    assert_eq!(stall.deliver().await.unwrap().sent, 1);
}

#[tokio::test]
async fn a_stall_that_chose_no_connection_delivers_nothing() {
    let setup = Setup::new();
    let stall = setup.proxy.stall(Direction::Request, |_| true);
    stall.stop_choosing();
    setup.client().demand(&["PING"]).unwrap();
    assert_eq!(stall.deliver().await, None);
}

#[test]
fn only_http2_frames_with_data_are_requests() {
    let http2 = Http2::new();
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    let data = b"\0\0\x02\0\0\0\0\0\x01hi";
    let end_of_stream = b"\0\0\0\0\x01\0\0\0\x01";
    let ping = b"\0\0\x08\x06\0\0\0\0\x0012345678";
    for message in [&preface[..], data, end_of_stream, ping] {
        assert_eq!(http2.first(Direction::Request, &[message, &data[..]].concat()), Some(message.len()));
        assert_eq!(http2.first(Direction::Request, &message[..message.len() - 1]), None);
        assert_eq!(http2.is_request(message), message == data);
    }
    assert!(http2.is_push(ping) && !http2.is_push(data));
}

#[test]
fn a_muted_connection_stays_open_and_silent() {
    let setup = Setup::new();
    setup.proxy.rule(|message| {
        if message.answers("SET") && message.index == 1 { Verdict::Mute } else { Verdict::Pass }
    });
    let mut client = setup.client_with_short_timeout();
    assert!(timed_out(&client.ask(&["SET", "a", "1"])));
    assert!(timed_out(&client.ask(&["PING"])));
    setup.wait_for_value("a", "1");
}

#[test]
fn a_dropped_push_is_lost_alone() {
    let setup = Setup::new();
    let mut client = setup.client();
    client.demand(&["SUBSCRIBE", "c"]).unwrap();
    setup.proxy.rule(|message| {
        let is_lost = message.is_push() && message.holds("one");
        if is_lost { Verdict::Drop } else { Verdict::Pass }
    });
    let mut other = setup.server.raw(0).unwrap();
    for word in ["one", "two"] {
        assert_eq!(other.demand(&["PUBLISH", "c", word]).unwrap(), Value::Int(1));
    }
    // The next thing to arrive is the second message.
    assert_eq!(client.ask(&["PING"]).unwrap().texts(), ["message", "c", "two"]);
}

#[test]
fn held_and_delayed_messages_arrive_later() {
    let setup = Setup::new();
    let mut client = setup.client_with_short_timeout();
    setup.proxy.hold(Direction::Reply, true);
    assert!(timed_out(&client.ask(&["SET", "a", "1"])));
    setup.wait_for_value("a", "1");
    setup.proxy.hold(Direction::Reply, false);

    let mut client = setup.client_with_short_timeout();
    setup.proxy.hold(Direction::Request, true);
    assert!(timed_out(&client.ask(&["SET", "a", "2"])));
    assert_eq!(setup.stored_value("a"), text("1"));
    setup.proxy.hold(Direction::Request, false);

    setup.proxy.delay(Direction::Reply, Duration::from_millis(100));
    let begun = Instant::now();
    setup.client().demand(&["PING"]).unwrap();
    assert!(begun.elapsed() >= Duration::from_millis(100));
    setup.wait_for_value("a", "2");
}

#[test]
fn a_half_open_connection_receives_nothing_while_new_ones_work() {
    let setup = Setup::new();
    let mut client = setup.client_with_short_timeout();
    setup.proxy.half_open();
    assert!(timed_out(&client.ask(&["SET", "a", "1"])));
    assert_eq!(setup.stored_value("a"), Value::Nil);
    setup.server.kill();
    assert!(timed_out(&client.ask(&["PING"])), "it was told that the server is gone");
    setup.server.restart(tenure_lab::server::Data::Kept).unwrap();
    assert_eq!(setup.client().ask(&["PING"]).unwrap(), text("PONG"));
}
