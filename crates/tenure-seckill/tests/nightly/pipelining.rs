//! Several requests in one packet get their responses in order, and no response waits for a later request.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};

use tenure_lab::patience::HANG;

use crate::support::TestDatabase;
use crate::support::served::Served;

const HEALTH: &str = "GET /health HTTP/1.1\r\nhost: a\r\n\r\n";

fn order(buyer: usize) -> String {
    let body = r#"[{"item":"tea","quantity":1}]"#;
    format!(
        "POST /sales/s/orders HTTP/1.1\r\nhost: a\r\nx-buyer: {buyer}\r\nidempotency-key: r\r\n\
         x-request-id: id-{buyer}\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    )
}

fn send(node: &Served, requests: &str) -> TcpStream {
    let mut stream = TcpStream::connect(("127.0.0.1", node.port)).unwrap();
    stream.set_read_timeout(Some(HANG)).unwrap();
    stream.write_all(requests.as_bytes()).unwrap();
    stream
}

fn read_until(stream: &mut TcpStream, end: &str) -> String {
    let mut received = String::new();
    while !received.contains(end) {
        let mut chunk = [0; 4096];
        let length = stream.read(&mut chunk).unwrap();
        assert!(length > 0, "the connection was closed after {received:?}");
        received.push_str(std::str::from_utf8(&chunk[..length]).unwrap());
    }
    received
}

#[test]
fn pipelined_orders_are_answered_in_order_up_to_the_close() {
    let database = TestDatabase::sqlite();
    let node = Served::start(&database.url(), "memory");
    node.open(3);
    let last = "GET /health HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n";
    let mut received = String::new();
    send(&node, &((0..200).map(order).collect::<String>() + last)).read_to_string(&mut received).unwrap();
    let responses: Vec<&str> = received.split("HTTP/1.1 ").skip(1).collect();
    assert_eq!(responses.len(), 201);
    for (buyer, response) in responses[..200].iter().enumerate() {
        let status = if buyer < 3 { "201" } else { "409" };
        assert!(response.starts_with(status) && response.contains(&format!("id-{buyer}\r\n")), "{response}");
    }
}

#[test]
fn a_response_is_sent_although_the_next_request_is_slow_incomplete_or_malformed() {
    let database = TestDatabase::sqlite();
    let node = Served::start(&database.url(), "memory");
    node.open(3);
    let stall = database.stall();
    let mut slow = send(&node, &format!("{HEALTH}{}", order(0)));
    assert_eq!(read_until(&mut slow, "ok\n").matches("HTTP/1.1").count(), 1);
    drop(stall);
    read_until(&mut slow, "id-0");
    for rest in ["\r\n", "GET /hea", &order(1)[..order(1).len() - 1]] {
        read_until(&mut send(&node, &format!("{HEALTH}{rest}")), "ok\n");
    }
    assert!(read_until(&mut send(&node, &format!("{HEALTH}\0\r\n\r\n")), "400").contains("ok\n"));
}

#[test]
fn a_client_that_has_closed_its_side_gets_every_response() {
    let database = TestDatabase::sqlite();
    let node = Served::start(&database.url(), "memory");
    node.open(3);
    let mut stream = send(&node, &(order(0) + &order(1)));
    stream.shutdown(Shutdown::Write).unwrap();
    let mut received = String::new();
    stream.read_to_string(&mut received).unwrap();
    assert_eq!(received.matches("HTTP/1.1 201").count(), 2, "{received}");
}

#[test]
fn a_body_may_arrive_in_parts() {
    let database = TestDatabase::sqlite();
    let node = Served::start(&database.url(), "memory");
    node.open(3);
    let request = order(0);
    for missing in [1, request.len() - request.find('[').unwrap()] {
        let (first, rest) = request.split_at(request.len() - missing);
        let mut stream = send(&node, &format!("{HEALTH}{first}"));
        read_until(&mut stream, "ok\n");
        stream.write_all(rest.as_bytes()).unwrap();
        assert!(read_until(&mut stream, "id-0").starts_with("HTTP/1.1 201"));
    }
}

#[test]
fn a_rejection_has_nothing_of_an_earlier_one_and_no_header_of_its_request() {
    let database = TestDatabase::sqlite();
    let node = Served::start(&database.url(), "memory");
    node.open(1);
    let mut stream = send(&node, "");
    let mut ask = |request: String| {
        stream.write_all((request + HEALTH).as_bytes()).unwrap();
        read_until(&mut stream, "ok\n")
    };
    for _ in 0..3 {
        assert!(ask(order(1).replace(":1}", ":2}")).contains(r#""left":1}"#));
    }
    assert!(ask(order(0)).starts_with("HTTP/1.1 201"));
    let with_note = order(1).replace(":1}", r#":1,"x":1}"#).replace("length: 29", "length: 35");
    for has_note in [false, false, true, true, false] {
        let response = ask(if has_note { with_note.clone() } else { order(1) });
        assert!(!response.contains("x-buyer"), "{response}");
        assert_eq!(response.contains(r#""left":0"#), !has_note, "{response}");
        assert_eq!(response.contains("does not use"), has_note, "{response}");
    }
}

#[test]
fn a_slow_reader_gets_whole_responses_while_others_are_served() {
    let database = TestDatabase::sqlite();
    let node = Served::start(&database.url(), "memory");
    let document = include_str!("../../src/openapi.json");
    // This is more than the kernel buffers.
    let count = (12 << 20) / document.len();
    let mut slow = send(&node, &"GET /openapi.json HTTP/1.1\r\nhost: a\r\n\r\n".repeat(count));
    slow.shutdown(Shutdown::Write).unwrap();
    for _ in 0..200 {
        assert!(read_until(&mut send(&node, HEALTH), "ok\n").len() < 300);
    }
    let mut received = String::new();
    slow.read_to_string(&mut received).unwrap();
    assert_eq!(received.matches(document).count(), count);
}
