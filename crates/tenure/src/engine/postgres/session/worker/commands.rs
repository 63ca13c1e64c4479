//! Routes commands to their handlers, and completes or fails them while there is no session.

use std::sync::Arc;

use tokio::sync::oneshot;

use super::{Command, Request, Worker};
use crate::base::error::{Error, Result};
use crate::base::key::Owner;
use crate::contract::update::not_held;
use crate::contract::{Record, Renewed, StoreEvent};
use crate::engine::postgres::session::backend::Session;
use crate::engine::postgres::session::reply_overdue;

impl Worker {
    /// Executes a command, or defers it if there is no session.
    pub(super) fn execute(&mut self, command: Command) {
        match command {
            command if self.connection.is_none() => self.deferred.push_back(command),
            Command::RefreshWaiters => self.wake_all(),
            Command::Shutdown => self.is_closing = true,
            Command::For(lock, owner, request) => self.handle(lock, owner, request),
        }
    }

    fn handle(&mut self, lock: i64, owner: Owner, request: Request) {
        // While an owner's acquire request is pending, its result determines what later requests must do.
        if let Some(pending) = self.locks.get_mut(&lock).and_then(|entry| entry.acquires.get_mut(&owner)) {
            pending.deferred.push_back(request);
            return;
        }
        match request {
            Request::Acquire(acquire, done) => self.acquire(lock, acquire, done),
            Request::Update(acquire, done) => self.update_lock(lock, acquire, done),
            Request::Release(done) => self.release(lock, owner, done),
            Request::Renew(ttl, done) => self.renew(lock, owner, ttl, done),
            Request::WriteRecord(record, done) => self.write_record(lock, owner, record, done),
            Request::Wake => self.retry_acquire(lock, owner),
            Request::Revoke => {
                self.release(lock, owner, None);
                self.shared.events.send(StoreEvent::LossHint(owner));
            }
        }
        self.schedule_check(lock);
    }

    /// Completes a command if its result follows from the fact that nothing is held without a session. Returns the
    /// command if it needs a session.
    pub(super) fn complete_without_session(&mut self, command: Command) -> Option<Command> {
        let Command::For(lock, owner, request) = command else {
            self.is_closing |= matches!(command, Command::Shutdown);
            self.wake_all();
            return None;
        };
        let waits = self.locks.get(&lock).is_some_and(|entry| entry.waiting.contains_key(&owner));
        match request {
            Request::Release(done) if !waits => {
                if let Some(done) = done {
                    let _ = done.send(Ok(None));
                }
            }
            Request::Renew(_, done) if !waits => {
                let _ = done.send(Renewed::Lost);
            }
            Request::Update(_, done) => {
                let _ = done.send(Err(not_held()));
            }
            Request::WriteRecord(_, done) => {
                let _ = done.send(Ok(false));
            }
            Request::Wake | Request::Revoke => {}
            request => return Some(Command::For(lock, owner, request)),
        }
        None
    }

    /// Fails all deferred and queued commands, because no session could be opened.
    pub(super) fn fail_deferred(&mut self, error: &Error) {
        while let Some(command) = self.deferred.pop_front().or_else(|| self.commands.try_recv().ok()) {
            let Some(Command::For(_, _, request)) = self.complete_without_session(command) else { continue };
            match request {
                Request::Acquire(_, done) => {
                    let _ = done.send(Err(error.clone()));
                }
                Request::Release(Some(done)) => {
                    let _ = done.send(Err(error.clone()));
                }
                Request::Renew(_, done) => {
                    let _ = done.send(Renewed::Unknown(error.clone()));
                }
                _ => {}
            }
        }
    }

    /// Stores a run record if the owner holds the lock.
    fn write_record(&mut self, lock: i64, owner: Owner, record: Record, done: oneshot::Sender<Result<bool>>) {
        let Some(key) = self.hold(lock, owner).map(|held| held.key.clone()) else {
            let _ = done.send(Ok(false));
            return;
        };
        if self.is_stalled() {
            let _ = done.send(Err(reply_overdue()));
            return;
        }
        let write = |session: Arc<Session>| session.write_record(lock, key, owner, record.0);
        self.send(write, move |_, reply| {
            let _ = done.send(reply);
            Ok(())
        });
    }
}
