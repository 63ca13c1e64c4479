//! Several requests in one packet get their responses in order, and no response waits for a later request.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};

use tenure_testkit::patience::HANG;

use crate::support::Database;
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
    let database = Database::sqlite();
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
    let database = Database::sqlite();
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
    let database = Database::sqlite();
    let node = Served::start(&database.url(), "memory");
    node.open(3);
    let mut stream = send(&node, &(order(0) + &order(1)));
    stream.shutdown(Shutdown::Write).unwrap();
    let mut received = String::new();
    stream.read_to_string(&mut received).unwrap();
    assert_eq!(received.matches("HTTP/1.1 201").count(), 2, "{received}");
}
