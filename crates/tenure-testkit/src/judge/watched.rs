//! An engine that records a client's requests and their replies.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::FutureExt as _;
use tenure::engine::simulated_network::observe_server_changes;
use tenure::engine::{
    Answer, Busy, Claim, Cursor, Doubt, Engine, Grant, Page, PrunePage, RateReply, RateRequest, Record,
    RecordPage, Released, Renewed, Stake, View, Wake, Woken,
};
use tenure::{Guarantees, Key, Moment, Owner, Result};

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
    fn begin_renewals(&self, stakes: &[Stake]) -> Moment {
        let sent = self.recorder.now();
        if let Some(log) = &mut *self.recorder.lock_renewals() {
            log.extend(stakes.iter().map(|stake| Renewal { owner: stake.owner, sent, confirmed: None }));
        }
        sent
    }

    fn record_renewals(&self, stakes: &[Stake], answers: &[Renewed], sent: Moment) {
        for (stake, answer) in stakes.iter().zip(answers) {
            if matches!(answer, Renewed::Kept(_))
                && let Some(log) = &mut *self.recorder.lock_renewals()
                && let Some(renewal) =
                    log.iter_mut().rfind(|one| one.owner == stake.owner && one.sent == sent)
            {
                renewal.confirmed = Some(self.recorder.now());
            }
            let what = match answer {
                Renewed::Kept(_) => What::Granted { owner: stake.owner },
                Renewed::Waiting(_) => What::Queued { owner: stake.owner, sent },
                Renewed::Lost => What::Gone { owner: stake.owner },
                Renewed::Unknown(_) => continue,
            };
            self.record(&stake.key, what);
        }
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl Engine for Watched {
    fn promises(&self) -> Guarantees {
        self.inner.promises()
    }

    async fn claim(&self, claim: &Claim) -> Result<Answer> {
        let owner = claim.owner;
        let sent = self.recorder.now();
        self.record(&claim.key, What::ClaimBegins { owner, mode: claim.mode });
        let answer = self.inner.claim(claim).await;
        let what = match &answer {
            Ok(Answer::Granted(_)) => What::Granted { owner },
            Ok(Answer::Busy(busy)) if busy.ahead.is_some() => What::Queued { owner, sent },
            Err(error) if error.may_have_taken_effect() => What::ClaimUnknown { owner, sent },
            Ok(Answer::Busy(_)) | Err(_) => What::Gone { owner },
        };
        self.record(&claim.key, what);
        match answer? {
            Answer::Busy(busy) if busy.ahead.is_some() => {
                let recorder = self.recorder.clone();
                let key = claim.key.clone();
                let listener = Listener { recorder, client: self.client, key, owner, woken: None };
                // A wakeup that has fired may be polled again, and must then stay pending.
                Ok(Answer::Busy(Busy { wake: Wake::new(listener.listen(busy.wake).fuse()), ..busy }))
            }
            answer => Ok(answer),
        }
    }

    async fn update_lock(&self, stake: &Stake, value: &[u8]) -> Result<Grant> {
        let owner = stake.owner;
        let sent = self.recorder.now();
        self.record(&stake.key, What::ClaimBegins { owner, mode: stake.mode });
        let grant = self.inner.update_lock(stake, value).await;
        let what = match &grant {
            Ok(_) => What::Granted { owner },
            Err(error) if error.may_have_taken_effect() => What::ClaimUnknown { owner, sent },
            Err(_) => What::Gone { owner },
        };
        self.record(&stake.key, what);
        grant
    }

    async fn renew(&self, stakes: &[Stake]) -> Vec<Renewed> {
        let sent = self.begin_renewals(stakes);
        let answers = self.inner.renew(stakes).await;
        self.record_renewals(stakes, &answers, sent);
        answers
    }

    async fn renew_once(&self, stakes: &[Stake]) -> Vec<Renewed> {
        let sent = self.begin_renewals(stakes);
        let answers = self.inner.renew_once(stakes).await;
        self.record_renewals(stakes, &answers, sent);
        answers
    }

    async fn release(&self, stake: &Stake) -> Result<Released> {
        let owner = stake.owner;
        let sent = self.recorder.now();
        self.record(&stake.key, What::GiveBegins { owner });
        let answer = self.inner.release(stake).await?;
        self.record(&stake.key, What::Given { owner, sent, answer });
        Ok(answer)
    }

    async fn note(&self, stake: &Stake, record: &Record) -> Result<()> {
        self.inner.note(stake, record).await
    }

    async fn look(&self, key: &Key) -> Result<View> {
        self.inner.look(key).await
    }

    async fn inspect_holders(&self, key: &Key) -> Result<View> {
        self.inner.inspect_holders(key).await
    }

    async fn list(&self, starts_with: &str, after: Option<Cursor>) -> Result<Page> {
        self.inner.list(starts_with, after).await
    }

    async fn list_records(&self, starts_with: &str, after: Option<Cursor>) -> Result<RecordPage> {
        self.inner.list_records(starts_with, after).await
    }

    async fn time(&self, key: &Key) -> Result<Duration> {
        self.inner.time(key).await
    }

    async fn prune(&self, idle: Duration, after: Option<Cursor>) -> Result<PrunePage> {
        self.inner.prune(idle, after).await
    }

    fn renewal_group(&self, stake: &Stake) -> u64 {
        self.inner.renewal_group(stake)
    }

    async fn rate_limit(&self, request: &RateRequest) -> Result<Vec<RateReply>> {
        self.inner.rate_limit(request).await
    }

    fn may_lack_clock(&self) -> bool {
        self.inner.may_lack_clock()
    }

    fn takeover_delay(&self) -> Option<Duration> {
        self.inner.takeover_delay()
    }

    fn on_doubt(&self, doubt: Doubt) {
        let recorder = self.recorder.clone();
        let client = self.client;
        let observer = move || recorder.noticed_server_changes().push((client, recorder.now()));
        self.inner.on_doubt(observe_server_changes(doubt, observer));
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
