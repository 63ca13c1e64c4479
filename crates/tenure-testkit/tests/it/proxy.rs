//! The proxy does to connections what its methods say.

use std::io::{self, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use tenure_testkit::patience::HANG;
use tenure_testkit::proxy::{Direction, Http2, Jute, Kind, Pg, Protocol as _, Proxy, Resp, Verdict};
use tenure_testkit::raw::{Raw, Value};
use tenure_testkit::server::{RedisOptions, RedisServer};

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
    fn hasty_client(&self) -> Raw {
        let stream = TcpStream::connect(self.proxy.address()).unwrap();
        stream.set_read_timeout(Some(HANG)).unwrap();
        let mut client = Raw::over(stream.try_clone().unwrap());
        client.demand(&["PING"]).unwrap();
        stream.set_read_timeout(Some(LIMIT)).unwrap();
        client
    }

    /// Waits for the effect of a request whose reply was not received.
    fn becomes(&self, key: &str, value: &str) {
        wait_for(&format!("{key} becomes {value}"), HANG, || (self.truth(key) == text(value)).then_some(()));
    }

    fn truth(&self, key: &str) -> Value {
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
    assert_eq!(setup.truth("a"), text("1"));
}

#[test]
fn a_cut_request_never_takes_effect() {
    let setup = Setup::new();
    setup.proxy.rule(|message| {
        let cut = message.direction == Direction::Request && message.holds("set");
        if cut { Verdict::Cut } else { Verdict::Pass }
    });
    assert!(closed(&setup.client().ask(&["SET", "a", "1"])));
    assert_eq!(setup.truth("a"), Value::Nil);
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
    assert_eq!(setup.truth("a"), text("0"));
    assert_eq!(stall.deliver().await.unwrap().sent, 4);
    setup.becomes("a", "01234");
}

#[tokio::test]
async fn a_stalled_reply_is_held_after_its_request_took_effect() {
    let setup = Setup::new();
    let stall = setup.proxy.stall(Direction::Reply, |request| request.holds("SET"));
    let mut client = setup.hasty_client();
    assert!(timed_out(&client.ask(&["SET", "a", "1"])));
    setup.becomes("a", "1");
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
    let mut client = setup.hasty_client();
    assert!(timed_out(&client.ask(&["SET", "a", "1"])));
    assert!(timed_out(&client.ask(&["PING"])));
    setup.becomes("a", "1");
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
    let mut client = setup.hasty_client();
    setup.proxy.hold(Direction::Reply, true);
    assert!(timed_out(&client.ask(&["SET", "a", "1"])));
    setup.becomes("a", "1");
    setup.proxy.hold(Direction::Reply, false);

    let mut client = setup.hasty_client();
    setup.proxy.hold(Direction::Request, true);
    assert!(timed_out(&client.ask(&["SET", "a", "2"])));
    assert_eq!(setup.truth("a"), text("1"));
    setup.proxy.hold(Direction::Request, false);

    setup.proxy.delay(Direction::Reply, Duration::from_millis(100));
    let begun = Instant::now();
    setup.client().demand(&["PING"]).unwrap();
    assert!(begun.elapsed() >= Duration::from_millis(100));
    setup.becomes("a", "2");
}

#[test]
fn a_half_open_connection_hears_nothing_and_new_ones_work() {
    let setup = Setup::new();
    let mut client = setup.hasty_client();
    setup.proxy.half_open();
    assert!(timed_out(&client.ask(&["SET", "a", "1"])));
    assert_eq!(setup.truth("a"), Value::Nil);
    setup.server.kill();
    assert!(timed_out(&client.ask(&["PING"])), "it was told that the server is gone");
    setup.server.restart(tenure_testkit::server::Data::Kept).unwrap();
    assert_eq!(setup.client().ask(&["PING"]).unwrap(), text("PONG"));
}

// Where messages end, and which reply belongs to which request.

/// What a client sends in place of a version to cancel a request.
const CANCEL: u32 = 80_877_102;

#[test]
fn messages_end_where_they_end() {
    for whole in [
        "+OK\r\n",
        ":12\r\n",
        "$5\r\na\r\nbc\r\n",
        "$-1\r\n",
        "*-1\r\n",
        "*0\r\n",
        "*2\r\n$3\r\nGET\r\n*1\r\n:1\r\n",
        "%1\r\n+a\r\n:1\r\n",
        "_\r\n",
    ] {
        let first = |bytes: &str| Resp.first(Direction::Reply, bytes.as_bytes());
        for cut in 0..whole.len() {
            assert_eq!(first(&whole[..cut]), None, "{whole:?} cut at {cut}");
        }
        assert_eq!(first(&format!("{whole}+x\r\n")), Some(whole.len()), "{whole:?}");
    }
}

#[tokio::test]
async fn trapped_requests_arrive_in_the_chosen_order_after_their_clients_have_gone() {
    let setup = Setup::new();
    let trap = setup.proxy.trap(|kind, message| kind == Kind::Request && message.holds("APPEND"));
    for (index, letter) in ["a", "b"].into_iter().enumerate() {
        let mut client = TcpStream::connect(setup.proxy.address()).unwrap();
        write!(client, "*3\r\n$6\r\nAPPEND\r\n$1\r\nk\r\n$1\r\n{letter}\r\n").unwrap();
        wait_for("the request is caught", HANG, || trap.caught().into_iter().nth(index));
    }
    trap.stop();
    setup.client().demand(&["APPEND", "k", "c"]).unwrap();
    for (caught, value) in trap.caught().iter().rev().zip(["cb", "cba"]) {
        assert!(caught.is_held());
        caught.deliver().await;
        setup.becomes("k", value);
        assert!(!caught.is_held());
    }
}

#[test]
fn watch_events_are_told_from_replies_and_heartbeats() {
    let grpc = |message: &[u8]| {
        let length = u8::try_from(message.len()).unwrap();
        [&[0, 0, length + 5, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, length], message].concat()
    };
    // Both have a header whose content looks like the tag of the events, and a number of two bytes.
    let confirmation = [0x0a, 2, 0x5a, 0, 0x10, 0x80, 1];
    let event = [&confirmation[..], &[0x5a, 2, 0x08, 1]].concat();
    assert_eq!(Http2::new().kind_of_reply(&grpc(&confirmation)), Some(Kind::Reply));
    assert_eq!(Http2::new().kind_of_reply(&grpc(&event)), Some(Kind::Push));
    let ping = [&[0, 0, 8, 6, 1][..], &[0; 12]].concat();
    assert_eq!(Http2::new().kind_of_reply(&ping), None);
    for (xid, kind) in [(7_i32, Some(Kind::Reply)), (-1, Some(Kind::Push)), (-2, None)] {
        assert_eq!(Jute.kind_of_reply(&[4_i32.to_be_bytes(), xid.to_be_bytes()].concat()), kind);
    }
}

#[test]
fn pushes_are_told_from_answers() {
    assert!(Resp.is_push(b"*3\r\n$7\r\nmessage\r\n$1\r\na\r\n$1\r\nb\r\n"));
    assert!(Resp.is_push(b">3\r\n$7\r\nmessage\r\n$1\r\na\r\n$1\r\nb\r\n"));
    assert!(!Resp.is_push(b"*3\r\n$9\r\nsubscribe\r\n$1\r\na\r\n:1\r\n"));
    assert!(!Resp.is_push(b"+OK\r\n"));
    assert_eq!(Resp.answers(b"*3\r\n$9\r\nSUBSCRIBE\r\n$1\r\na\r\n$1\r\nb\r\n"), 2);
    assert_eq!(Resp.answers(b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$1\r\nb\r\n"), 1);
}

fn tagged(kind: u8, body: &[u8]) -> Vec<u8> {
    let length = u32::try_from(body.len() + 4).unwrap().to_be_bytes();
    [&[kind][..], &length, body].concat()
}

fn untagged(code: u32, body: &[u8]) -> Vec<u8> {
    let length = u32::try_from(body.len() + 8).unwrap().to_be_bytes();
    [&length[..], &code.to_be_bytes(), body].concat()
}

/// The end of the message is found whatever follows it, and not before it has arrived.
fn is_whole(direction: Direction, whole: &[u8]) {
    for cut in 2..whole.len() {
        assert_eq!(Pg.first(direction, &whole[..cut]), None, "{whole:?} cut at {cut}");
    }
    assert_eq!(Pg.first(direction, &[whole, b"Q"].concat()), Some(whole.len()), "{whole:?}");
}

#[test]
fn requests_end_where_an_answer_is_due() {
    let flight = [tagged(b'P', b"\0select 1\0\0\0"), tagged(b'B', b"S"), tagged(b'S', b"")].concat();
    for request in [untagged(196_608, b"user\0a\0\0"), tagged(b'Q', b"S\0"), tagged(b'p', b"x\0"), flight] {
        is_whole(Direction::Request, &request);
        assert_eq!(Pg.answers(&request), 1, "{request:?}");
    }
    assert_eq!(Pg.answers(&tagged(b'X', b"")), 0);
    assert_eq!(Pg.answers(&untagged(CANCEL, &[0; 8])), 0);
}

#[test]
fn answers_end_where_a_request_is_due() {
    let (ready, rows) = (tagged(b'Z', b"I"), tagged(b'D', b"Z\0\0"));
    let notification = tagged(b'A', b"\0\0\0\x01a\0b\0");
    for answer in [
        ready.clone(),
        [rows.clone(), notification.clone(), ready.clone()].concat(),
        [tagged(b'R', &[0; 4]), tagged(b'S', b"a\0b\0"), ready.clone()].concat(),
        [tagged(b'R', &[0, 0, 0, 12]), tagged(b'R', &[0; 4]), ready.clone()].concat(),
        tagged(b'R', &[0, 0, 0, 10]),
        tagged(b'E', b"SERROR\0VFATAL\0C57P01\0\0"),
        [tagged(b'E', b"SERROR\0VERROR\0C42601\0\0"), ready].concat(),
    ] {
        is_whole(Direction::Reply, &answer);
        assert!(!Pg.is_push(&answer));
    }
    is_whole(Direction::Reply, &notification);
    assert!(Pg.is_push(&notification));
    assert_eq!(Pg.first(Direction::Reply, b"N"), Some(1));
}
