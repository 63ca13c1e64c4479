//! A name server that gives every name the same IPv4 addresses.

use std::net::Ipv4Addr;

use tokio::net::UdpSocket;
use tokio::sync::watch;

const HEADER_BYTES: usize = 12;
/// The type `A` and the class `IN`, with which a question ends.
const IPV4_QUESTION: [u8; 4] = [0, 1, 0, 1];

pub(super) struct NameServer(watch::Sender<Vec<Ipv4Addr>>);

impl NameServer {
    pub(super) async fn start(at: &[Ipv4Addr], answer: &[Ipv4Addr]) -> NameServer {
        let addresses = watch::Sender::new(answer.to_vec());
        for address in at {
            let socket = UdpSocket::bind((*address, 53)).await.unwrap();
            let addresses = addresses.subscribe();
            tokio::spawn(async move {
                let mut query = [0; 512];
                while let Ok((length, client)) = socket.recv_from(&mut query).await {
                    let reply = reply_to(&query[..length], &addresses.borrow());
                    let _ = socket.send_to(&reply, client).await;
                }
            });
        }
        NameServer(addresses)
    }

    pub(super) fn answer_with(&self, addresses: &[Ipv4Addr]) {
        self.0.send_replace(addresses.to_vec());
    }
}

/// Answers a query that has one question and nothing else (RFC 1035, section 4.1).
fn reply_to(query: &[u8], addresses: &[Ipv4Addr]) -> Vec<u8> {
    let addresses = if query.ends_with(&IPV4_QUESTION) { addresses } else { &[] };
    let mut reply = query.to_vec();
    // The flags of a recursive response without an error, and the numbers of questions and answers.
    reply[2..8].copy_from_slice(&[0x81, 0x80, 0, 1, 0, u8::try_from(addresses.len()).unwrap()]);
    for address in addresses {
        let name_of_the_question = [0xc0, u8::try_from(HEADER_BYTES).unwrap()];
        let ttl_and_length = [0, 0, 0, 0, 0, 4];
        reply
            .extend([&name_of_the_question[..], &IPV4_QUESTION, &ttl_and_length, &address.octets()].concat());
    }
    reply
}
