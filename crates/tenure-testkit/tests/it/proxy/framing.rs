//! Where messages end, and which reply belongs to which request.

use super::*;

/// A client sends this code in place of the protocol version to cancel a request.
const CANCEL: u32 = 80_877_102;

#[test]
fn message_boundaries_are_found() {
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
        "!4\r\nE\r\nR\r\n",
        "|1\r\n+ttl\r\n:1\r\n>1\r\n,1.5\r\n",
        "PING\r\n",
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
        setup.wait_for_value("k", value);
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
fn pushes_are_distinguished_from_replies() {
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
fn assert_is_one_message(direction: Direction, whole: &[u8]) {
    for cut in 2..whole.len() {
        assert_eq!(Pg.first(direction, &whole[..cut]), None, "{whole:?} cut at {cut}");
    }
    assert_eq!(Pg.first(direction, &[whole, b"Q"].concat()), Some(whole.len()), "{whole:?}");
}

#[test]
fn a_request_ends_where_the_client_awaits_a_reply() {
    let pipeline = [tagged(b'P', b"\0select 1\0\0\0"), tagged(b'B', b"S"), tagged(b'S', b"")].concat();
    for request in [untagged(196_608, b"user\0a\0\0"), tagged(b'Q', b"S\0"), tagged(b'p', b"x\0"), pipeline] {
        assert_is_one_message(Direction::Request, &request);
        assert_eq!(Pg.answers(&request), 1, "{request:?}");
    }
    assert_eq!(Pg.answers(&tagged(b'X', b"")), 0);
    assert_eq!(Pg.answers(&untagged(CANCEL, &[0; 8])), 0);
}

#[test]
fn a_reply_ends_where_the_server_awaits_a_request() {
    let ready = tagged(b'Z', b"I");
    let rows = tagged(b'D', b"Z\0\0");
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
        assert_is_one_message(Direction::Reply, &answer);
        assert!(!Pg.is_push(&answer));
    }
    assert_is_one_message(Direction::Reply, &notification);
    assert!(Pg.is_push(&notification));
    assert_eq!(Pg.first(Direction::Reply, b"N"), Some(1));
}
