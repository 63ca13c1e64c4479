//! Entry points for fuzzing the code that reads what an etcd server sends.

use bytes::Bytes;
use prost::Message;

use super::client::framing::{self, Frames, HEADER_BYTES, MAX_RESPONSE_BYTES};
use super::client::proto::{LeaseResponse, OpResult, RangeResponse, TxnResponse, WatchResponse};
use super::names;
use super::queue::Queue;
use crate::contract::Mode;

/// Reads `data` as the body of a gRPC response, and as a single protobuf message.
///
/// # Panics
/// If the messages depend on how the bytes are split into chunks, if memory use is not bounded by the bytes received,
/// if a decoded message changes when it is encoded again, or if any decoder panics.
pub fn frames(data: &[u8]) {
    let whole = split(data, std::iter::repeat(usize::MAX));
    assert_eq!(whole, split(data, std::iter::repeat(1)));
    // The input also chooses the chunk sizes.
    assert_eq!(whole, split(data, data.iter().rev().map(|byte| usize::from(*byte) + 1).cycle()));
    let mut rest = data;
    for message in &whole.messages {
        let length = u32::try_from(message.len()).expect("the length is bounded");
        let frame = [&[0], &length.to_be_bytes()[..], &message[..]].concat();
        rest = rest.strip_prefix(&frame[..]).expect("the messages are the frames of the input");
        assert!(message.len() <= MAX_RESPONSE_BYTES);
        read_message(message);
    }
    assert!(!whole.is_rejected || rest.len() >= HEADER_BYTES, "an incomplete header was rejected");
    read_message(&Bytes::copy_from_slice(data));
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Split {
    messages: Vec<Bytes>,
    is_rejected: bool,
}

fn split(data: &[u8], mut sizes: impl Iterator<Item = usize>) -> Split {
    let mut frames = Frames::default();
    let mut result = Split::default();
    let mut rest = data;
    while !rest.is_empty() && !result.is_rejected {
        let (chunk, after) = rest.split_at(sizes.next().unwrap_or(1).min(rest.len()));
        rest = after;
        frames.push(chunk);
        loop {
            match frames.pop() {
                Ok(Some(message)) => result.messages.push(message),
                outcome => {
                    result.is_rejected = outcome.is_err();
                    break;
                }
            }
        }
        let received = data.len() - rest.len();
        assert!(
            frames.capacity() <= 4 * received + 64,
            "{} bytes for {received} received",
            frames.capacity()
        );
    }
    result
}

fn read_message(message: &Bytes) {
    round_trip::<LeaseResponse>(message);
    if let Some(range) = round_trip::<RangeResponse>(message) {
        read_queue(range);
    }
    if let Some(txn) = round_trip::<TxnResponse>(message) {
        txn.responses.into_iter().for_each(read_result);
    }
    let events = round_trip::<WatchResponse>(message).into_iter().flat_map(|watch| watch.events);
    for change in events.filter_map(|event| event.kv) {
        let header = change.value.split(|byte| *byte == b';').next().unwrap_or_default();
        names::parse_grant_notification(&change.key, header, &change.value);
    }
}

fn round_trip<M: Message + Default + PartialEq>(message: &Bytes) -> Option<M> {
    let decoded: M = framing::decode(message.clone()).ok()?;
    let again: Option<M> = framing::decode(framing::encode(&decoded).slice(HEADER_BYTES..)).ok();
    assert!(again.as_ref() == Some(&decoded), "a message changed when it was encoded again");
    Some(decoded)
}

fn read_result(result: OpResult) {
    if let Some(range) = result.range {
        read_queue(range);
    }
    if let Some(txn) = result.txn {
        txn.responses.into_iter().for_each(read_result);
    }
}

fn read_queue(range: RangeResponse) {
    let first = range.kvs.first().map(|first| first.key.clone()).unwrap_or_default();
    let keys = range.kvs.len();
    names::may_be_entry(&first);
    let queue = Queue::parse(names::split(&first).0, range);
    let entries = &queue.order.entries;
    assert!(entries.len() <= keys && entries.is_sorted_by_key(|entry| entry.create_revision));
    assert!(queue.order.holders().iter().filter(|holder| holder.mode == Mode::Exclusive).count() <= 1);
    queue.position_of_newest(b"");
    queue.blocker(None);
    let _ = queue.order.admits(Mode::Shared);
    if let Some((head, successors)) = entries.split_first() {
        head.key("");
        head.grant_notification(successors);
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::{Index, select};
    use proptest::test_runner::RngSeed;

    use super::super::client::proto::{Event, KeyValue};
    use super::*;

    fn number() -> impl Strategy<Value = i64> {
        prop_oneof![0..8_i64, Just(i64::MAX), any::<i64>()]
    }

    fn key_value() -> impl Strategy<Value = KeyValue> {
        let modes = select(vec!["x", "s", "1of2", "0of0", "4294967295of1", "y"]);
        let name = prop_oneof![
            modes.prop_map(|mode| format!("k/5.0.{mode}..1@h").into_bytes()),
            Just(b"k/5".to_vec()),
            vec(any::<u8>(), 0..24),
        ];
        let value = vec(select(b"0a.,;\xff".to_vec()), 0..48);
        (name, value, number(), number(), number()).prop_map(
            |(key, value, create_revision, mod_revision, lease)| KeyValue {
                key,
                create_revision,
                mod_revision,
                value,
                lease,
            },
        )
    }

    fn range() -> impl Strategy<Value = RangeResponse> {
        (vec(key_value(), 0..5), any::<bool>(), number()).prop_map(|(kvs, more, count)| RangeResponse {
            header: None,
            kvs,
            more,
            count,
        })
    }

    fn nested(result: OpResult) -> TxnResponse {
        TxnResponse { responses: vec![result], ..TxnResponse::default() }
    }

    /// A well-formed response with its header.
    fn frame() -> impl Strategy<Value = Bytes> {
        let txn = |range| {
            let mut result = OpResult::default();
            result.range = Some(range);
            framing::encode(&nested(result))
        };
        let watch =
            |kv| framing::encode(&WatchResponse { events: vec![Event { kv }], ..WatchResponse::default() });
        prop_oneof![
            range().prop_map(|range| framing::encode(&range)),
            range().prop_map(txn),
            key_value().prop_map(Some).prop_map(watch),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            cases: 512,
            rng_seed: RngSeed::Fixed(1),
            failure_persistence: None,
            ..ProptestConfig::default()
        })]

        #[test]
        fn arbitrary_bytes_are_read_or_rejected(data in vec(prop_oneof![0..4_u8, any::<u8>()], 0..256)) {
            frames(&data);
        }

        #[test]
        fn messages_survive_any_chunking(sent in vec(frame(), 0..4), sizes in vec(1..300_usize, 1..8)) {
            let data = sent.concat();
            let messages = sent.iter().map(|frame| frame.slice(HEADER_BYTES..)).collect();
            prop_assert_eq!(split(&data, sizes.into_iter().cycle()), Split { messages, is_rejected: false });
            frames(&data);
        }

        #[test]
        fn damaged_responses_are_read_or_rejected(
            sent in vec(frame(), 1..4),
            damage in vec(any::<(Index, u8)>(), 1..4),
            end in any::<Index>(),
        ) {
            let mut data = sent.concat();
            for (at, byte) in damage {
                *at.get_mut(&mut data) = byte;
            }
            frames(&data);
            frames(&data[..end.index(data.len())]);
        }

        #[test]
        fn a_declared_length_allocates_nothing(length in prop_oneof![1..0x1000_0002_u32, any::<u32>()]) {
            let header = [&[0], &length.to_be_bytes()[..]].concat();
            let outcome = split(&header, std::iter::repeat(1));
            prop_assert_eq!(outcome.is_rejected, length as usize > MAX_RESPONSE_BYTES);
        }
    }

    #[test]
    fn deep_nesting_is_rejected_before_it_overflows_the_stack() {
        // The tags of a transaction in a result, and of a result in a transaction. The message is built back to front.
        let mut reversed = Vec::new();
        for tag in [0x22, 0x1a].repeat(50_000) {
            let mut length = Vec::new();
            prost::encode_length_delimiter(reversed.len(), &mut length).unwrap();
            reversed.extend(length.into_iter().rev().chain([tag]));
        }
        reversed.reverse();
        assert!(framing::decode::<TxnResponse>(reversed.into()).is_err());
    }
}
