//! Merges the uncontended acquires and releases of one batch, and its takes from rate limits. That reduces the
//! server's work for each of them.
//!
//! | Requests | Merged form |
//! | --- | --- |
//! | n acquires | n `SET NX`, one `EXISTS` of all queues, one `INCRBY n`, and n `GETRANGE` |
//! | n releases | One script |
//! | The takes of n rate limits | One script |
//!
//! Every token is still taken while its lock is held. The merged reply is split into the replies that the requests
//! would have received alone. If it does not settle a request, that request continues with its own script, which
//! handles every case and reports the real error. Merging is therefore never necessary for correctness.

use std::ops::Range;

use super::connection::Request;
use super::lock::scripts::{RATE, RELEASE_MANY};
use super::resp::{Encoder, Value};
use super::server_error::is_no_script;
use crate::base::error::ErrorKind;

/// For how many batches merging pauses after it has cost a second round trip, which happens if keys are contended.
const PAUSE_BATCHES: u8 = 64;

/// Where the parts of the merged form are in a request's own bytes.
#[derive(Clone)]
pub(crate) enum Mergeable {
    /// `set` and `read` are whole commands, and the others are single words.
    Acquire { set: Range<usize>, queue: Range<usize>, counter: Range<usize>, read: Range<usize> },
    /// Each part is a single word.
    Release { lock: Range<usize>, queue: Range<usize>, owner: Range<usize> },
    /// `key` is a single word, and `arguments` has `words` of them.
    Take { key: Range<usize>, arguments: Range<usize>, words: usize },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Acquire,
    Release,
    Take,
}

impl Mergeable {
    pub(crate) fn kind(&self) -> Kind {
        match self {
            Mergeable::Acquire { .. } => Kind::Acquire,
            Mergeable::Release { .. } => Kind::Release,
            Mergeable::Take { .. } => Kind::Take,
        }
    }
}

/// Consecutive requests in flight that were sent in merged form.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Merged {
    kind: Kind,
    pub(crate) requests: usize,
}

impl Merged {
    pub(crate) fn reply_count(self) -> usize {
        match self.kind {
            Kind::Acquire => 2 * self.requests + 2,
            Kind::Release | Kind::Take => 1,
        }
    }
}

/// Whether one kind of request is merged at the moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    #[default]
    Active,
    Paused {
        batches: u8,
    },
    /// The user lacks a permission for the merged form.
    Denied,
}

impl State {
    /// Pauses merging after a reply that did not settle all requests.
    fn back_off(&mut self, reply: &Value) {
        let is_denied = matches!(reply, Value::Error(_)) && reply.error().kind() == ErrorKind::Denied;
        if is_denied {
            *self = State::Denied;
        } else if *self != State::Denied {
            *self = State::Paused { batches: PAUSE_BATCHES };
        }
    }
}

/// What one socket has learned about merging.
#[derive(Default)]
pub(crate) struct Merger {
    acquires: State,
    releases: State,
    takes: State,
    is_script_cached: bool,
}

impl Merger {
    /// Appends the merged form of `requests`, which must all be of `kind`. Returns `None`, and appends nothing, if they
    /// must be sent separately.
    pub(crate) fn merge(&mut self, kind: Kind, requests: &[Request], out: &mut Encoder) -> Option<Merged> {
        if requests.len() < 2 {
            return None;
        }
        let state = match kind {
            Kind::Acquire => &mut self.acquires,
            Kind::Release => &mut self.releases,
            Kind::Take => &mut self.takes,
        };
        match *state {
            State::Active => {}
            State::Paused { batches: 0 } => *state = State::Active,
            State::Paused { batches } => {
                *state = State::Paused { batches: batches - 1 };
                return None;
            }
            State::Denied => return None,
        }
        match kind {
            Kind::Acquire => encode_acquires(requests, out),
            Kind::Release => self.encode_releases(requests, out),
            Kind::Take => encode_takes(requests, out),
        }
        Some(Merged { kind, requests: requests.len() })
    }

    fn encode_releases(&mut self, requests: &[Request], out: &mut Encoder) {
        let count = requests.len();
        if std::mem::replace(&mut self.is_script_cached, true) {
            RELEASE_MANY.call(out, 2 * count, count);
        } else {
            RELEASE_MANY.call_with_source(out, 2 * count, count);
        }
        let releases = requests.iter().filter_map(|request| match &request.mergeable {
            Some(Mergeable::Release { lock, queue, owner }) => {
                Some([lock, queue, owner].map(|range| &request.bytes[range.clone()]))
            }
            _ => None,
        });
        // All locks come first, then all queues, and then all owners.
        for part in 0..3 {
            for words in releases.clone() {
                out.raw(words[part]);
            }
        }
    }

    /// Splits the replies to a merged form into the reply of each request, in order. `None` means
    /// that the request has had no effect and must be sent alone.
    pub(crate) fn split(&mut self, merged: Merged, mut replies: Vec<Value>) -> Vec<Option<Value>> {
        match merged.kind {
            Kind::Acquire => {
                let stored = replies.split_off(merged.requests + 2);
                let counter = replies.pop().unwrap_or(Value::Nil);
                let queues = replies.pop().unwrap_or(Value::Nil);
                self.split_acquires(replies, &queues, &counter, stored)
            }
            Kind::Release => self.split_releases(merged.requests, &replies.pop().unwrap_or(Value::Nil)),
            Kind::Take => self.split_takes(merged.requests, replies.pop().unwrap_or(Value::Nil)),
        }
    }

    fn split_acquires(
        &mut self,
        sets: Vec<Value>,
        queues: &Value,
        counter: &Value,
        stored: Vec<Value>,
    ) -> Vec<Option<Value>> {
        // Without a count of zero, any of the locks may have bypassed a queue.
        let may_have_queue = *queues != Value::Int(0);
        if may_have_queue {
            self.acquires.back_off(queues);
        }
        // Zero is below every connection's minimum, so the acquire script takes another token.
        let last_token = counter.count().unwrap_or_else(|| {
            self.acquires.back_off(counter);
            0
        });
        let later_requests = (0..sets.len() as u64).rev();
        let own_reply = |((set, stored), later_requests): ((Value, Value), u64)| {
            let token = last_token.saturating_sub(later_requests).cast_signed();
            Some(Value::List(vec![set, Value::Int(may_have_queue.into()), Value::Int(token), stored]))
        };
        sets.into_iter().zip(stored).zip(later_requests).map(own_reply).collect()
    }

    fn split_releases(&mut self, count: usize, reply: &Value) -> Vec<Option<Value>> {
        let Value::List(skipped) = reply else {
            // The script deletes with its last command, so an error means that it has released nothing.
            if is_no_script(reply) {
                self.is_script_cached = false;
            } else {
                self.releases.back_off(reply);
            }
            return vec![None; count];
        };
        if !skipped.is_empty() {
            self.releases.back_off(reply);
        }
        let is_skipped = |position| skipped.iter().any(|skipped| skipped.count() == Some(position));
        (1..=count as u64).map(|position| (!is_skipped(position)).then_some(Value::Int(1))).collect()
    }

    fn split_takes(&mut self, count: usize, reply: Value) -> Vec<Option<Value>> {
        match reply {
            Value::List(limits) if limits.len() == count => {
                limits.into_iter().map(|limit| Some(Value::List(vec![limit]))).collect()
            }
            // The requests call the same script, and load it when they are sent alone.
            _ if is_no_script(&reply) => vec![None; count],
            _ => {
                self.takes.back_off(&reply);
                // A take that may have used units is never repeated.
                vec![reply.error().may_have_taken_effect().then_some(reply); count]
            }
        }
    }
}

fn encode_takes(requests: &[Request], out: &mut Encoder) {
    let takes = requests.iter().filter_map(|request| match &request.mergeable {
        Some(Mergeable::Take { key, arguments, words }) => {
            Some((&request.bytes[key.clone()], &request.bytes[arguments.clone()], *words))
        }
        _ => None,
    });
    RATE.call(out, requests.len(), takes.clone().map(|(_, _, words)| words).sum());
    for (key, _, _) in takes.clone() {
        out.raw(key);
    }
    for (_, arguments, _) in takes {
        out.raw(arguments);
    }
}

fn encode_acquires(requests: &[Request], out: &mut Encoder) {
    let acquires = requests.iter().filter_map(|request| match &request.mergeable {
        Some(Mergeable::Acquire { set, queue, counter, read }) => {
            Some([set, queue, counter, read].map(|range| &request.bytes[range.clone()]))
        }
        _ => None,
    });
    // All requests of a connection use the same counter.
    let mut shared_counter: &[u8] = &[];
    for [set, _, counter, _] in acquires.clone() {
        out.raw(set);
        shared_counter = counter;
    }
    out.command(1 + requests.len()).word(b"EXISTS");
    for [_, queue, _, _] in acquires.clone() {
        out.raw(queue);
    }
    out.command(3).word(b"INCRBY").raw(shared_counter).number(requests.len() as u64);
    for [_, _, _, read] in acquires {
        out.raw(read);
    }
}
