//! Entry points for fuzzing the code that reads what a ZooKeeper server sends.

use std::pin::Pin;
use std::task::{Context, Poll};

use futures_util::FutureExt;
use tokio::io::{AsyncRead, ReadBuf};

use super::Layout;
use super::client::framing::{self, MAX_MESSAGE_BYTES};
use super::client::proto::{Decoder, Read, ReadResult, failed_operation};
use super::entry::{Content, parse_queue};
use super::names::Names;

/// The smallest encoding of an operation's result, and of a name.
const MIN_RESULT_BYTES: usize = 9;
const MIN_NAME_BYTES: usize = 4;

/// Reads `data` as the bytes of a connection, and as a single reply of every kind.
///
/// # Panics
/// If the messages depend on how the bytes are split into chunks, if memory use is not bounded by the bytes received,
/// or if any decoder panics.
pub fn frames(data: &[u8]) {
    let whole = split(data, std::iter::repeat(usize::MAX));
    assert_eq!(whole, split(data, std::iter::repeat(1)));
    // The input also chooses the chunk sizes.
    assert_eq!(whole, split(data, data.iter().rev().map(|byte| usize::from(*byte) + 1).cycle()));
    assert_eq!(whole, split_like_a_handshake(data));
    let mut rest = data;
    for message in &whole.messages {
        let length = u32::try_from(message.len()).expect("the length is bounded");
        let frame = [&length.to_be_bytes()[..], message].concat();
        rest = rest.strip_prefix(&frame[..]).expect("the messages are the frames of the input");
        assert!(message.len() <= MAX_MESSAGE_BYTES);
        read_message(message);
    }
    read_message(data);
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Split {
    messages: Vec<Vec<u8>>,
    is_rejected: bool,
}

fn split(data: &[u8], mut sizes: impl Iterator<Item = usize>) -> Split {
    let mut received = Vec::new();
    let mut result = Split::default();
    let mut rest = data;
    while !rest.is_empty() && !result.is_rejected {
        let (chunk, after) = rest.split_at(sizes.next().unwrap_or(1).min(rest.len()));
        rest = after;
        received.extend_from_slice(chunk);
        let drained = framing::drain(&mut received, |message| {
            result.messages.push(message.to_vec());
            Ok(())
        });
        result.is_rejected = drained.is_err();
        assert_bounded(received.capacity(), data.len() - rest.len());
    }
    result
}

fn assert_bounded(allocated: usize, received: usize) {
    assert!(allocated <= 4 * received + 64, "{allocated} bytes were allocated for {received} received");
}

/// A socket that delivers a few bytes at a time, and checks the size of the buffer that it is given.
struct Trickle<'a> {
    rest: &'a [u8],
    delivered: usize,
}

impl AsyncRead for Trickle<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<std::io::Result<()>> {
        assert_bounded(buffer.remaining(), self.delivered);
        let (chunk, after) = self.rest.split_at(self.rest.len().min(buffer.remaining()).min(3));
        buffer.put_slice(chunk);
        self.rest = after;
        self.delivered += chunk.len();
        Poll::Ready(Ok(()))
    }
}

fn split_like_a_handshake(data: &[u8]) -> Split {
    let mut socket = Trickle { rest: data, delivered: 0 };
    let mut messages = Vec::new();
    loop {
        match framing::read_one(&mut socket).now_or_never().expect("the socket never blocks") {
            Ok(Some(message)) => messages.push(message),
            outcome => return Split { messages, is_rejected: outcome.is_ok() },
        }
    }
}

fn read_message(message: &[u8]) {
    if let Some(params) = Decoder(message).session_params() {
        assert!(params.password.len() <= message.len());
        params.timeout();
    }
    let mut decoder = Decoder(message);
    if decoder.header().is_none() {
        return;
    }
    let body = decoder.0;
    assert!(Decoder(body).event_path().is_none_or(|path| path.len() <= body.len()));
    if let Some(written) = Decoder(body).write_results() {
        assert!(written.len() * MIN_RESULT_BYTES <= body.len());
        assert!(failed_operation(&written).is_none_or(|(at, _)| at < written.len()));
    }
    let results = Decoder(body).read_results().unwrap_or_default();
    assert!(results.len() * MIN_RESULT_BYTES <= body.len());
    let lone =
        [Read::Data, Read::Children, Read::Acl].map(|read| Decoder(body).lone_result(&read(String::new())));
    for found in results.into_iter().chain(lone.into_iter().flatten()) {
        read_node(found, body.len());
    }
}

fn read_node(found: ReadResult, reply_bytes: usize) {
    match found {
        ReadResult::Data(data, _) => {
            assert!(data.len() <= reply_bytes);
            assert!(Content::parse(&data).is_none_or(|content| data.ends_with(&content.value)));
        }
        ReadResult::Acl(acl) => assert!(acl.len() * MIN_NAME_BYTES <= reply_bytes),
        ReadResult::Children(children) => {
            assert_bounded(children.capacity() * MIN_NAME_BYTES, reply_bytes);
            let names = Names::below("/").expect("the root is a valid path");
            for child in &children {
                names.key(&format!("/{child}"));
            }
            let Ok(queue) = parse_queue(children, Layout::Lock) else { return };
            assert!(queue.entries.is_sorted_by_key(|entry| entry.sequence));
            for (at, entry) in queue.entries.iter().enumerate().rev().take(4) {
                entry.owner();
                assert!(queue.blockers(at).len() <= at);
            }
        }
        ReadResult::Failed(_) => {}
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::{Index, select};
    use proptest::test_runner::RngSeed;

    use super::super::client::proto::Stat;
    use super::*;

    const REPLY_HEADER: [u8; 16] = [0; 16];
    const STAT: [u8; 68] = [0; 68];
    const END_OF_RESULTS: [u8; 9] = [0xff, 0xff, 0xff, 0xff, 1, 0xff, 0xff, 0xff, 0xff];

    fn with_length(bytes: &[u8]) -> Vec<u8> {
        [&u32::try_from(bytes.len()).unwrap().to_be_bytes()[..], bytes].concat()
    }

    fn name() -> impl Strategy<Value = String> {
        let modes = select(vec!["x", "s", "1of2", "0of0", "4294967295of1", "y"]);
        let entry =
            |(mode, number)| format!("_c_01234567-89ab-cdef-0011-223344556677-{mode}-lock-{number:010}");
        prop_oneof![4 => (modes, -1..9_i32).prop_map(entry), 1 => any::<String>()]
    }

    fn found() -> impl Strategy<Value = ReadResult> {
        let data = prop_oneof![Just(b"t1:1@h:3000:0:0\nvalue".to_vec()), vec(any::<u8>(), 0..32)];
        prop_oneof![
            data.prop_map(|data| ReadResult::Data(data, Stat::default())),
            vec(name(), 0..5).prop_map(ReadResult::Children),
            any::<i32>().prop_map(ReadResult::Failed),
        ]
    }

    /// Encodes the reply to a `multiRead`, as a server does.
    fn reply(results: &[ReadResult]) -> Vec<u8> {
        let mut message = REPLY_HEADER.to_vec();
        for result in results {
            let (operation, body): (i32, Vec<u8>) = match result {
                ReadResult::Data(data, _) => (4, [&with_length(data)[..], &STAT].concat()),
                ReadResult::Children(names) => {
                    let count = u32::try_from(names.len()).unwrap().to_be_bytes();
                    (
                        8,
                        count
                            .into_iter()
                            .chain(names.iter().flat_map(|name| with_length(name.as_bytes())))
                            .collect(),
                    )
                }
                ReadResult::Acl(_) => unreachable!("a multiRead reads no ACL"),
                ReadResult::Failed(code) => (-1, code.to_be_bytes().to_vec()),
            };
            message.extend([&operation.to_be_bytes()[..], &[0; 5], &body].concat());
        }
        message.extend(END_OF_RESULTS);
        message
    }

    fn replies() -> impl Strategy<Value = Vec<Vec<u8>>> {
        vec(vec(found(), 0..4).prop_map(|results| reply(&results)), 1..4)
    }

    fn stream(messages: &[Vec<u8>]) -> Vec<u8> {
        messages.iter().flat_map(|message| with_length(message)).collect()
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            cases: 512,
            rng_seed: RngSeed::Fixed(1),
            failure_persistence: None,
            ..ProptestConfig::default()
        })]

        #[test]
        fn arbitrary_bytes_are_read_or_rejected(data in vec(prop_oneof![Just(0), 0..16_u8, any::<u8>()], 0..256)) {
            frames(&data);
        }

        #[test]
        fn messages_survive_any_chunking(messages in replies(), sizes in vec(1..300_usize, 1..8)) {
            let data = stream(&messages);
            prop_assert_eq!(split(&data, sizes.into_iter().cycle()), Split { messages, is_rejected: false });
            frames(&data);
        }

        #[test]
        fn a_reply_is_decoded_whole_or_not_at_all(results in vec(found(), 0..4), end in any::<Index>()) {
            let message = reply(&results);
            let body = &message[REPLY_HEADER.len()..];
            prop_assert_eq!(Decoder(body).read_results(), Some(results));
            prop_assert_eq!(Decoder(&body[..end.index(body.len())]).read_results(), None);
        }

        #[test]
        fn damaged_replies_are_read_or_rejected(messages in replies(), damage in vec(any::<(Index, u8)>(), 1..4)) {
            let mut data = stream(&messages);
            for (at, byte) in damage {
                *at.get_mut(&mut data) = byte;
            }
            frames(&data);
        }

        #[test]
        fn a_declared_length_allocates_nothing(length in prop_oneof![1..0x0400_0002_u32, any::<u32>()]) {
            let header = length.to_be_bytes();
            frames(&header);
            prop_assert_eq!(split_like_a_handshake(&header).is_rejected, length as usize > MAX_MESSAGE_BYTES);
        }
    }
}
