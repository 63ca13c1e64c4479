//! An engine that records a client's requests and their replies.

use std::sync::Arc;

use async_trait::async_trait;
use futures_util::FutureExt as _;
use tenure::engine::{
    AcquireRequest, Answer, Engine, EventListener, Grant, LockEntry, Moment, Owner, Released, RenewRequest,
    Renewed, StoreEvent, Wake, Woken,
};
use tenure::{Key, Result};

use super::history::{Recorder, Renewal, What};

/// Records the requests of one client and their replies, as this client sees them.
///
/// Put it outermost, around everything that delays or breaks requests.
#[derive(Debug)]
pub struct Watched {
    inner: Arc<dyn Engine>,
    recorder: Recorder,
    client: u32,
}

impl Watched {
    /// Watches `inner`, the engine of client number `client`.
    #[must_use]
    pub fn new(inner: Arc<dyn Engine>, recorder: &Recorder, client: u32) -> Watched {
        Watched { inner, recorder: recorder.clone(), client }
    }

    fn record(&self, key: &Key, what: What) {
        self.recorder.record(self.client, key, what);
    }

    /// Logs that renewals are being sent, and returns the time.
    fn begin_renewals(&self, entries: &[LockEntry]) -> Moment {
        let sent = self.recorder.now();
        if let Some(log) = &mut *self.recorder.lock_renewals() {
            log.extend(entries.iter().map(|entry| Renewal { owner: entry.owner, sent, confirmed: None }));
        }
        sent
    }

    fn record_renewals(&self, entries: &[LockEntry], answers: &[Renewed], sent: Moment) {
        for (entry, answer) in entries.iter().zip(answers) {
            if matches!(answer, Renewed::Kept(_))
                && let Some(log) = &mut *self.recorder.lock_renewals()
                && let Some(renewal) =
                    log.iter_mut().rfind(|one| one.owner == entry.owner && one.sent == sent)
            {
                renewal.confirmed = Some(self.recorder.now());
            }
            let what = match answer {
                Renewed::Kept(_) => What::Granted { owner: entry.owner },
                Renewed::Waiting(_) => What::Queued { owner: entry.owner, sent },
                Renewed::Lost => What::Gone { owner: entry.owner },
                Renewed::Unknown(_) => continue,
            };
            self.record(&entry.key, what);
        }
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl Engine for Watched {
    forward_to_inner!(guarantees, renewal_group, may_lack_clock, takeover_delay);
    forward_to_inner!(records_complete_since);
    forward_to_inner!(write_record, inspect, inspect_holders, list, list_records, time, prune, rate_limit);

    async fn acquire(&self, request: &AcquireRequest) -> Result<Answer> {
        let owner = request.owner;
        let sent = self.recorder.now();
        self.record(&request.key, What::ClaimBegins { owner, mode: request.mode });
        let answer = self.inner.acquire(request).await;
        let what = match &answer {
            Ok(Answer::Granted(_)) => What::Granted { owner },
            Ok(Answer::Busy(busy)) if busy.ahead.is_some() => What::Queued { owner, sent },
            Err(error) if error.may_have_taken_effect() => What::ClaimUnknown { owner, sent },
            Ok(Answer::Busy(_)) | Err(_) => What::Gone { owner },
        };
        self.record(&request.key, what);
        if answer.as_ref().is_err_and(tenure::Error::is_discarded) {
            self.recorder.count_discard();
        }
        match answer? {
            Answer::Busy(mut busy) if busy.ahead.is_some() => {
                let recorder = self.recorder.clone();
                let key = request.key.clone();
                let listener = Listener { recorder, client: self.client, key, owner, woken: None };
                // A wakeup that has fired may be polled again, and must then stay pending.
                busy.wake = Wake::new(listener.listen(busy.wake).fuse());
                Ok(Answer::Busy(busy))
            }
            answer => Ok(answer),
        }
    }

    async fn update_lock(&self, entry: &LockEntry, value: &[u8]) -> Result<Grant> {
        let owner = entry.owner;
        let sent = self.recorder.now();
        self.record(&entry.key, What::ClaimBegins { owner, mode: entry.mode });
        let grant = self.inner.update_lock(entry, value).await;
        let what = match &grant {
            Ok(_) => What::Granted { owner },
            Err(error) if error.may_have_taken_effect() => What::ClaimUnknown { owner, sent },
            Err(_) => What::Gone { owner },
        };
        self.record(&entry.key, what);
        grant
    }

    async fn renew(&self, request: &RenewRequest) -> Vec<Renewed> {
        let entries = &request.entries;
        let sent = self.begin_renewals(entries);
        let answers = self.inner.renew(request).await;
        self.record_renewals(entries, &answers, sent);
        answers
    }

    async fn release(&self, entry: &LockEntry) -> Result<Released> {
        let owner = entry.owner;
        let sent = self.recorder.now();
        self.record(&entry.key, What::GiveBegins { owner });
        let answer = self.inner.release(entry).await?;
        self.record(&entry.key, What::Given { owner, sent, answer });
        Ok(answer)
    }

    fn subscribe(&self, listener: EventListener) {
        let recorder = self.recorder.clone();
        let client = self.client;
        // The messages on the network do not show when a client notices a change, because it may discard a reply.
        self.inner.subscribe(listener.with_observer(move |event| {
            if matches!(event, StoreEvent::ServerChanged) {
                recorder.noticed_server_changes().push((client, recorder.now()));
            }
        }));
    }
}

/// Records the result of a wakeup, or that it was dropped before it fired.
struct Listener {
    recorder: Recorder,
    client: u32,
    key: Key,
    owner: Owner,
    woken: Option<Woken>,
}

impl Listener {
    async fn listen(mut self, wake: Wake) -> Woken {
        *self.woken.insert(wake.await)
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        let what = match self.woken {
            Some(Woken::Granted(_)) => What::Granted { owner: self.owner },
            Some(Woken::Ask) => What::Woken { owner: self.owner },
            None => What::StoppedListening { owner: self.owner },
        };
        self.recorder.record(self.client, &self.key, what);
    }
}
