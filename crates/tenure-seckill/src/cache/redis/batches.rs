//! Sends the concurrent requests of a sale to Redis as one script call.
//!
//! A batch costs the server a few commands instead of a few per request. One batch of a sale is in flight at a time,
//! so Redis decides a node's requests in their order of arrival.

use std::fmt::Write;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join;
use redis::RedisError;
use tokio::time::timeout;

use super::{FINISH, RedisCache, TAKE, reservation_field};
use crate::batcher::{Batcher, Job, Queue};
use crate::cache::{CacheError, Decision, KeyCheck, MAX_RENEWAL_MS, Open, Taken};
use crate::sale::{Name, Purchase, Shortage};

/// The most order lines in one call. A script blocks the server while it runs.
const MAX_BATCH_LINES: usize = 128;

type Reply<T> = Result<T, CacheError>;

#[derive(Default)]
pub(super) struct Batches {
    takes: Batcher<Take, Reply<Decision>>,
    finishes: Batcher<Finish, Reply<bool>>,
    /// Whether the latest batch of takes got no reply.
    pub(super) has_lost_a_reply: AtomicBool,
}

struct Take {
    buyer: Name,
    request: Name,
    /// As `ITEM QUANTITY …`.
    basket: String,
    lines: usize,
    key_check: KeyCheck,
}

struct Finish {
    field: String,
    action: Action,
}

/// What to do with a reservation. `finish.lua` describes each action.
#[derive(Clone, Copy)]
pub(super) enum Action {
    Settle,
    Release { min_age_ms: i64 },
    Renew { shift_ms: i64 },
    Park { shift_ms: i64 },
}

impl RedisCache {
    pub(super) async fn take_in_batch(&self, purchase: &Purchase, key_check: KeyCheck) -> Reply<Decision> {
        let mut basket = String::new();
        for line in purchase.basket.lines() {
            // Writing to a string cannot fail.
            let _ = write!(basket, "{} {} ", line.item, line.quantity);
        }
        basket.pop();
        let lines = purchase.basket.lines().len();
        let take = Take {
            buyer: purchase.buyer.clone(),
            request: purchase.request.clone(),
            basket,
            lines,
            key_check,
        };
        let batches = &self.0.batches;
        let reply = batches.takes.submit(&purchase.sale, take, |queue| self.clone().send_takes(queue));
        self.await_reply(reply).await.unwrap_or_else(|| {
            batches.has_lost_a_reply.store(true, Ordering::Relaxed);
            Err(timed_out())
        })
    }

    pub(super) async fn finish_in_batch(&self, sale: &Name, open: &Open, action: Action) -> Reply<bool> {
        let finish = Finish { field: reservation_field(open), action };
        let reply = self.0.batches.finishes.submit(sale, finish, |queue| self.clone().send_finishes(queue));
        self.await_reply(reply).await.unwrap_or_else(|| Err(timed_out()))
    }

    /// A request may wait for the batch before its own, so it gets twice the timeout of a call.
    async fn await_reply<T>(&self, reply: impl Future<Output = Option<T>>) -> Option<T> {
        timeout(self.0.connection.timeout() * 2, reply).await.ok()?
    }

    async fn send_takes(self, mut queue: Queue<Take, Reply<Decision>>) {
        let answer_takes = |finished: Option<(Vec<_>, Reply<Vec<String>>)>| {
            if let Some((batch, replies)) = finished {
                let epoch = replies.as_ref().ok().and_then(|replies| replies.last()?.parse().ok());
                answer(batch, &replies, |reply| Decision {
                    epoch,
                    ..parse_decision(reply.map_or("", String::as_str))
                });
            }
        };
        let mut finished = None;
        while let Some(batch) = queue.next_batch(MAX_BATCH_LINES, |take| take.lines) {
            let mut call = self.call(&TAKE, queue.sale());
            call.arg(MAX_RENEWAL_MS);
            for Job { request: take, .. } in &batch {
                call.arg(take.buyer.as_str()).arg(take.request.as_str()).arg(&take.basket);
                call.arg(take.key_check == KeyCheck::Required);
            }
            // The next batch is sent first, so that Redis works while the callers of the previous one continue.
            let previous = finished.take();
            let (replies, ()) = join(self.0.connection.invoke(&call), async { answer_takes(previous) }).await;
            let is_lost = replies.as_ref().is_err_and(RedisError::is_io_error);
            self.0.batches.has_lost_a_reply.store(is_lost, Ordering::Relaxed);
            finished = Some((batch, replies.map_err(CacheError::from)));
        }
        answer_takes(finished);
    }

    async fn send_finishes(self, mut queue: Queue<Finish, Reply<bool>>) {
        while let Some(batch) = queue.next_batch(MAX_BATCH_LINES, |_| 1) {
            let mut call = self.call(&FINISH, queue.sale());
            call.arg(MAX_RENEWAL_MS);
            for Job { request: finish, .. } in &batch {
                call.arg(&finish.field);
                match finish.action {
                    Action::Settle => call.arg("settle").arg(0),
                    Action::Release { min_age_ms } => call.arg("release").arg(min_age_ms),
                    Action::Renew { shift_ms } => call.arg("renew").arg(shift_ms),
                    Action::Park { shift_ms } => call.arg("park").arg(shift_ms),
                };
            }
            // A late copy could release or age the reservation of the buyer's next request.
            let replies = self.0.connection.invoke_at_most_once::<Vec<i64>>(&call).await;
            answer(batch, &replies, |reply| reply == Some(&1));
        }
    }
}

fn timed_out() -> CacheError {
    CacheError("the request timed out".to_owned())
}

/// Gives each job its element of the script's reply, or the error of the whole call.
fn answer<Request, Raw, T>(
    batch: Vec<Job<Request, Reply<T>>>,
    replies: &Reply<Vec<Raw>>,
    convert: impl Fn(Option<&Raw>) -> T,
) {
    for (position, job) in batch.into_iter().enumerate() {
        job.finish(match replies {
            Ok(replies) => Ok(convert(replies.get(position))),
            Err(error) => Err(CacheError(error.0.clone())),
        });
    }
}

fn parse_decision(reply: &str) -> Decision {
    let mut words = reply.split(' ');
    let taken = match words.next() {
        Some("held") => Taken::Held,
        Some("again") => Taken::Again,
        Some("already") => Taken::Already,
        Some("sold-out") => Taken::SoldOut,
        Some("closed") => Taken::Closed,
        _ => Taken::Unknown,
    };
    let mut decision = Decision::new(taken);
    for word in words {
        match word {
            "in-flight" => decision.is_in_flight = true,
            "taken-over" => decision.is_taken_over = true,
            "may-have-order" => decision.may_have_order = true,
            "check-key" => decision.must_check_key = true,
            detail => drop(parse_detail(detail, &mut decision)),
        }
    }
    decision
}

/// Reads `NAME=NUMBER`, where a name without `#` is the item that is short.
fn parse_detail(word: &str, decision: &mut Decision) -> Option<()> {
    let (name, number) = word.rsplit_once('=')?;
    let number: i64 = number.parse().ok()?;
    match name {
        "#wait" => decision.wait = Some(Duration::from_millis(number.unsigned_abs())),
        "#age" => decision.age = Duration::from_millis(number.unsigned_abs()),
        "#opens" => decision.hours.get_or_insert_default().0 = number,
        "#closes" => decision.hours.get_or_insert_default().1 = number,
        item => decision.shortage = Some(Shortage { item: item.parse().ok()?, available: number.max(0) }),
    }
    Some(())
}
