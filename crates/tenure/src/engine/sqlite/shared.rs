//! The state that a client's threads share, and the thread that wakes its waiters.
//!
//! The thread reads notifications of handoffs from the client's pipe. It also detects the death of the clients that
//! block a waiter, by trying their liveness locks every 20 ms. Each check takes three system calls and no database
//! access, and a client without waiters does no work at all.
//!
//! Polling is needed because the kernel reports the release of a `flock(2)` lock only to threads that block on it. That
//! would take one thread per holder, and such a thread could not be cancelled when the waiter leaves.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::sync::oneshot;

use super::clients::{ClientId, LocalClient};
use super::queue::{Priority, Queue};
use crate::base::key::{Key, Owner};
use crate::base::platform::ATOMIC_PIPE_BYTES;
use crate::base::unpoisoned::Mutex;
use crate::contract::{Grant, Wake};
use crate::engine_common::local_wakeup;

/// How often the clients that block a waiter are checked.
const LIVENESS_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The maximum length of a line in a pipe.
const MAX_LINE_BYTES: usize = 4096;

/// A client's identity, request queue and waiters.
pub(super) struct Shared {
    pub(super) me: LocalClient,
    pub(super) queue: Queue,
    waiters: Mutex<HashMap<Owner, Waiter>>,
    /// Whether the thread is polling for dead clients. It changes only while `waiters` is locked.
    is_polling: AtomicBool,
    /// This client's own pipe, which is created for its first waiter.
    pipe: Mutex<Option<Arc<OwnedFd>>>,
}

#[derive(Default)]
struct Waiter {
    /// The channels that announce a handoff. There are several if the same acquire request was sent more than once.
    mailboxes: Vec<oneshot::Sender<Grant>>,
    /// The clients whose death may admit this waiter.
    blockers: Vec<ClientId>,
}

impl Shared {
    pub(super) fn new(me: LocalClient) -> Shared {
        Shared {
            me,
            queue: Queue::default(),
            waiters: Mutex::default(),
            is_polling: AtomicBool::new(false),
            pipe: Mutex::default(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Owner, Waiter>> {
        self.waiters.lock()
    }

    /// Registers a waiter. Call this before submitting its acquire request, so that no notification is missed.
    pub(super) fn register(self: &Arc<Shared>, key: &Key, owner: Owner) -> Wake {
        let (sender, receiver) = oneshot::channel();
        self.lock().entry(owner).or_default().mailboxes.push(sender);
        let shared = self.clone();
        let key = key.clone();
        local_wakeup::wake(receiver, move |grant| match grant {
            Some(grant) => shared.release_unwanted(&key, owner, grant.raw),
            None => shared.forget_closed(owner),
        })
    }

    /// Creates the pipe and starts the thread that reads it, unless that has been done already. Call this before a
    /// queue entry of this client is committed, so that other clients can notify it.
    pub(super) fn listen(self: &Arc<Shared>) -> io::Result<()> {
        let mut pipe = self.pipe.lock();
        if pipe.is_none() {
            let created = match self.me.folder.create_pipe(self.me.id) {
                // The client directory was deleted, so waiters learn of their grants from their queue refreshes.
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
                created => Arc::new(created?),
            };
            let shared = self.clone();
            let reader = created.clone();
            std::thread::Builder::new().name("tenure-wakes".to_owned()).spawn(move || shared.run(&reader))?;
            *pipe = Some(created);
        }
        Ok(())
    }

    /// Wakes the thread, so that it rereads the shared state.
    pub(super) fn nudge(&self) {
        if let Some(pipe) = &*self.pipe.lock() {
            let _ = rustix::io::write(pipe, b"\n");
        }
    }

    /// Records which clients block a waiter, according to the latest reply.
    pub(super) fn watch(&self, owner: Owner, blockers: Vec<ClientId>) {
        let mut waiters = self.lock();
        let Some(waiter) = waiters.get_mut(&owner) else { return };
        let starts_polling = !blockers.is_empty() && !self.is_polling.swap(true, Ordering::Relaxed);
        waiter.blockers = blockers;
        drop(waiters);
        if starts_polling {
            self.nudge();
        }
    }

    pub(super) fn forget(&self, owner: Owner) {
        // Dropping a mailbox wakes its receiver, so it must happen after the mutex is released.
        let forgotten = self.lock().remove(&owner);
        drop(forgotten);
    }

    /// Removes a waiter's closed mailboxes, and removes the waiter if none remain.
    fn forget_closed(&self, owner: Owner) {
        // As in `forget`, the mailboxes must be dropped after the mutex is released.
        let mut closed = Vec::new();
        let mut forgotten = None;
        let mut waiters = self.lock();
        if let Some(waiter) = waiters.get_mut(&owner) {
            closed.extend(waiter.mailboxes.extract_if(.., |mailbox| mailbox.is_closed()));
            if waiter.mailboxes.is_empty() {
                forgotten = waiters.remove(&owner);
            }
        }
        drop(waiters);
        drop(closed);
        drop(forgotten);
    }

    /// Notifies a waiter of this client. If nobody receives the notification, the lock is released.
    pub(super) fn deliver(&self, key: &Key, owner: Owner, grant: Grant) {
        let waiter = self.lock().remove(&owner);
        let mailboxes = waiter.map(|waiter| waiter.mailboxes).unwrap_or_default();
        if !mailboxes.into_iter().any(|mailbox| mailbox.send(grant).is_ok()) {
            self.release_unwanted(key, owner, grant.raw);
        }
    }

    fn release_unwanted(&self, key: &Key, owner: Owner, raw: u64) {
        let key = key.clone();
        // If the request cannot be queued, the client is usually closing, which releases all of its locks anyway.
        let _ = self
            .queue
            .submit(Priority::Normal, move |transaction| transaction.release_unwanted(&key, owner, raw));
    }

    /// Queues the removal of a dead client's rows. That transaction notifies the waiters that it admits, in any client.
    pub(super) fn remove_dead_client(&self, client: ClientId) {
        // If the queue is already closed, another client does the cleanup.
        let _ =
            self.queue.submit(Priority::Normal, move |transaction| transaction.remove_client_if_dead(client));
    }

    /// Returns the clients that block any waiter, and records whether the thread must poll.
    fn watched(&self) -> BTreeSet<ClientId> {
        let waiters = self.lock();
        let watched: BTreeSet<ClientId> =
            waiters.values().flat_map(|waiter| waiter.blockers.iter().copied()).collect();
        self.is_polling.store(!watched.is_empty(), Ordering::Relaxed);
        watched
    }

    /// Runs the thread until the client leaves.
    fn run(&self, pipe: &OwnedFd) {
        let mut partial = Vec::new();
        while !self.queue.is_leaving() {
            let watched = self.watched();
            let timeout = Timespec { tv_sec: 0, tv_nsec: i64::from(LIVENESS_POLL_INTERVAL.subsec_nanos()) };
            let mut fds = [PollFd::new(pipe, PollFlags::IN)];
            // A signal may end the wait early, which is harmless.
            let _ = poll(&mut fds, (!watched.is_empty()).then_some(&timeout));
            self.read(pipe, &mut partial);
            for client in watched.into_iter().filter(|client| self.me.folder.is_dead(*client)) {
                for waiter in self.lock().values_mut() {
                    waiter.blockers.retain(|watched| *watched != client);
                }
                self.remove_dead_client(client);
            }
        }
    }

    /// Reads and delivers the notifications in the pipe. An incomplete line is kept in `partial`.
    fn read(&self, pipe: &OwnedFd, partial: &mut Vec<u8>) {
        let mut buffer = [0; MAX_LINE_BYTES];
        while let Ok(count @ 1..) = rustix::io::read(pipe, &mut buffer) {
            partial.extend_from_slice(&buffer[..count]);
            while let Some(end) = partial.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = partial.drain(..=end).collect();
                if let Some((key, owner, grant)) = parse_line(&line[..end]) {
                    self.deliver(&key, owner, grant);
                }
            }
            if partial.len() > MAX_LINE_BYTES {
                partial.clear();
            }
        }
    }
}

/// Notifies a waiter of another client. If the pipe is full, or the line is so long that another could interleave with
/// it, the waiter learns of the grant at its next queue refresh.
pub(super) fn notify(pipe: impl AsFd, key: &Key, owner: Owner, grant: Grant) {
    let line = format!("g1 {owner} {} {} {key}\n", grant.raw, grant.ttl.as_nanos());
    if line.len() <= ATOMIC_PIPE_BYTES
        && let Err(error) = rustix::io::write(pipe, line.as_bytes())
    {
        // Log filters select this target, so it does not follow the module path.
        tracing::debug!(target: "tenure::engine::sqlite::clients", %key, %error, "a waiter could not be notified");
    }
}

/// Parses a notification, which has the form `g1 <owner> <raw token> <TTL in ns> <key>`.
fn parse_line(line: &[u8]) -> Option<(Key, Owner, Grant)> {
    let mut words = std::str::from_utf8(line).ok()?.strip_prefix("g1 ")?.splitn(4, ' ');
    let owner = words.next()?.parse().ok()?;
    let raw = words.next()?.parse().ok()?;
    let ttl = Duration::from_nanos(words.next()?.parse().ok()?);
    let key = Key::new(words.next()?).ok()?;
    Some((key, owner, Grant::found(raw, ttl)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_line_of_a_pipe() {
        let key = Key::new("a key/with ä").unwrap();
        let grant = Grant::found(1_764_500_000_000_000, Duration::from_secs(3));
        let (read, write) = std::io::pipe().unwrap();
        notify(&write, &key, Owner::from_id(0xab), grant);
        let mut line = [0; 256];
        let count = rustix::io::read(&read, &mut line).unwrap();
        let line = &line[..count];
        assert_eq!(
            line,
            "g1 000000000000000000000000000000ab 1764500000000000 3000000000 a key/with ä\n".as_bytes()
        );
        assert_eq!(parse_line(&line[..count - 1]), Some((key, Owner::from_id(0xab), grant)));
        for bad in [
            "",
            "\n",
            "g1",
            "g1 ab 1 2 k",
            "g2 000000000000000000000000000000ab 1 2 k",
            "g1 000000000000000000000000000000ab 1 2 ",
        ] {
            assert_eq!(parse_line(bad.as_bytes()), None, "{bad}");
        }
    }
}
