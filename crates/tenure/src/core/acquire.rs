//! Acquiring a key from the engine: the claim, the place in the store's queue, and the undoing of what is unclear.

use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;

use super::Core;
use super::held::{Hold, Settings};
use super::local_queue::LocalQueue;
use super::renewer::Ticket;
use crate::engine::{Answer, Busy, Claim, Grant, REQUEST_LIMIT, Renewed, Stake, Wake, Woken};
use crate::error::{Error, ErrorKind, Result};
use crate::key::Owner;
use crate::policy::{OUTAGE_PATIENCE, Probe};
use crate::time::Moment;

/// When a claim that waits is repeated after it failed.
const AGAIN: Duration = Duration::from_millis(50);

/// The longest pause until an engine that does not answer is asked again; the shortest is half of it.
const PAUSE: Duration = Duration::from_millis(400);

/// One acquisition for the tasks of a local queue.
pub(crate) struct Acquisition<'a> {
    pub(crate) core: &'a Arc<Core>,
    pub(crate) queue: &'a LocalQueue,
    pub(crate) settings: &'a Arc<Settings>,
    /// Whether it waits where somebody is in the way.
    pub(crate) join: bool,
}

/// How a try to enter ended.
pub(crate) enum Entered {
    /// Held. `urgent`: by a short term that must be prolonged at once.
    Held { hold: Arc<Hold>, urgent: bool },
    /// Somebody is in the way, and we do not wait.
    Busy(InTheWay),
    /// Nobody here waits for it any more. Nothing was left behind.
    Deserted,
}

/// What claiming as one owner came to.
enum Step {
    Done(Entered),
    /// The place was lost, or what happened is unclear and undone: begin anew, as another owner.
    Again,
    /// The grant came later than its own term, and is given back: the process stood still, or the term is too short.
    Late,
}

impl Acquisition<'_> {
    /// Enters, for as long as somebody waits here. Where the policy says so, they go on while the engine does not answer.
    pub(crate) async fn run(&self) -> Result<Entered> {
        match self.settings.waits_for_engine() {
            None => self.enter().await,
            Some(limit) => Box::pin(self.enter_patiently(limit)).await,
        }
    }

    /// While the engine does not answer, those who wait here go on for `limit`.
    async fn enter_patiently(&self, limit: Duration) -> Result<Entered> {
        let Acquisition { core, queue, .. } = self;
        let mut entering = pin!(self.enter());
        let error = tokio::select! {
            biased;
            entered = &mut entering => match entered {
                Err(error) if error.kind() == ErrorKind::Unavailable => error,
                entered => return entered,
            },
            never = queue.tell_the_impatient(core) => match never {},
        };
        let now = core.background.now();
        queue.meet_outage(&error, now + limit);
        let again = now + core.background.jitter(PAUSE / 2..PAUSE);
        tokio::select! {
            biased;
            () = queue.deserted() => {}
            () = core.background.sleep_until(again) => {}
            never = queue.tell_the_impatient(core) => match never {},
        }
        // The queue looks who is there, and begins anew.
        Ok(Entered::Deserted)
    }

    /// Enters, as one owner after another where a place is lost, until it holds or nobody waits.
    async fn enter(&self) -> Result<Entered> {
        let (mut cut, mut late) = (false, false);
        let mut pause = Duration::ZERO;
        // When the store last said that somebody is in the way.
        let mut waits_since = None;
        loop {
            let began = self.now();
            // Before everything else: what the policy refuses was never asked.
            let probe = self.settings.gate.as_ref().map_or(Ok(None), |gate| gate.ask())?;
            match self.enter_as_one_owner(probe).await {
                Ok(Step::Done(entered)) => return Ok(entered),
                Ok(Step::Again | Step::Late) if self.queue.is_deserted() => return Ok(Entered::Deserted),
                Ok(Step::Again) => {
                    late = false;
                    waits_since = Some(self.now());
                    // Places that are lost as soon as they are taken must not become a busy loop.
                    let hasty = self.now().since(began) < Duration::from_millis(20);
                    pause = if hasty {
                        (pause * 2).clamp(Duration::from_millis(1), Duration::from_millis(200))
                    } else {
                        Duration::ZERO
                    };
                    self.core.background.sleep_until(self.now() + pause).await;
                }
                // A process that was stopped is late once.
                Ok(Step::Late) if late => return Err(too_late()),
                Ok(Step::Late) => late = true,
                // Without a place in the store, whoever waits outlasts what a place would.
                Err(error)
                    if error.kind() == ErrorKind::Unavailable
                        && waits_since.is_some_and(|since| self.now().since(since) < OUTAGE_PATIENCE) =>
                {
                    tracing::debug!(key = %self.queue.id.key, %error, "a waiting claim failed, asking again");
                    if self.queue.is_deserted() {
                        return Ok(Entered::Deserted);
                    }
                    self.core.background.sleep_until(self.now() + AGAIN).await;
                }
                // A connection that was found cut says nothing about the store: ask once more, as another owner.
                Err(error)
                    if error.kind() == ErrorKind::Unavailable
                        && !cut
                        && self.now().since(began) < REQUEST_LIMIT / 2 =>
                {
                    tracing::debug!(key = %self.queue.id.key, %error, "claim failed, asking once more");
                    cut = true;
                }
                Err(error) => {
                    if let Some(gate) =
                        self.settings.gate.as_ref().filter(|_| error.kind() == ErrorKind::Unavailable)
                    {
                        gate.unanswered(began, &error);
                    }
                    return Err(error);
                }
            }
        }
    }

    async fn enter_as_one_owner(&self, probe: Option<Probe<'_>>) -> Result<Step> {
        let claim = self.claim(self.core.background.owner(), self.join);
        let sent = self.now();
        self.queue.asks(sent);
        let answer = self.core.engine.claim(&claim).await;
        if is_answer(&answer) {
            self.queue.is_answered();
        }
        // Whoever waits in a queue has found out.
        drop(probe);
        if let Some(gate) = self.settings.gate.as_ref().filter(|_| is_answer(&answer)) {
            gate.answered();
            self.queue.end_outage();
        }
        match answer {
            Ok(Answer::Granted(grant)) => {
                let hold = self.hold(&claim.stake(), &grant, sent);
                match hold.is_worth_having() {
                    true => Ok(Step::Done(Entered::Held { hold, urgent: false })),
                    false => {
                        undo(self.core, claim.stake(), sent);
                        Ok(Step::Late)
                    }
                }
            }
            Ok(Answer::Busy(busy)) if busy.ahead.is_some() => {
                let ask_within = busy.ask_within;
                let (place, wake) = Place::new(claim.stake(), sent, busy);
                // Boxed, so that the future of a claim that need not wait stays small.
                Box::pin(self.wait_in_queue(place, wake, ask_within)).await
            }
            Ok(Answer::Busy(busy)) if self.join => Box::pin(self.wait_outside(busy)).await,
            Ok(Answer::Busy(busy)) => {
                Ok(Step::Done(Entered::Busy(InTheWay { holder: busy.holder, ahead: busy.ahead })))
            }
            Err(error) => {
                if error.may_have_taken_effect() {
                    undo(self.core, claim.stake(), sent);
                }
                Err(error)
            }
        }
    }

    fn now(&self) -> Moment {
        self.core.background.now()
    }

    fn claim(&self, owner: Owner, join: bool) -> Claim {
        Claim {
            key: self.queue.id.key.clone(),
            owner,
            mode: self.queue.id.mode,
            term: self.settings.term,
            value: self.settings.value.to_vec(),
            join,
        }
    }

    fn hold(&self, stake: &Stake, grant: &Grant, since: Moment) -> Arc<Hold> {
        let (settings, background) = (self.settings.clone(), self.core.background.clone());
        Arc::new(Hold::new(stake.clone(), grant.raw, settings, background, since, grant.term))
    }

    /// Waits where the engine keeps no queue: until the wake or the recheck, then begins anew.
    async fn wait_outside(&self, busy: Busy) -> Result<Step> {
        self.queue.note_in_the_way(InTheWay { holder: busy.holder, ahead: None });
        let recheck = self.now() + busy.ask_within;
        tokio::select! {
            biased;
            () = self.queue.deserted() => {}
            _ = busy.wake => {}
            () = self.core.background.sleep_until(recheck) => {}
        }
        Ok(Step::Again)
    }

    async fn wait_in_queue(&self, place: Place, mut wake: Wake, ask_within: Duration) -> Result<Step> {
        let place = Arc::new(place);
        let stake = place.stake.clone();
        self.queue.note_in_the_way(place.in_the_way());
        self.queue.set_place(Some(place.clone()));
        // Forgotten also when this future ends with its runtime: nobody refreshes a place for no one.
        let refreshed =
            Refreshed { core: self.core, ticket: self.core.renewer.refresh(place.clone(), ask_within) };
        let mut asleep = true;
        let step = loop {
            tokio::select! {
                biased;
                () = self.queue.deserted() => {
                    leave(self.core, stake).await;
                    break Ok(Step::Done(Entered::Deserted));
                }
                woken = &mut wake, if asleep => match woken {
                    Woken::Granted(grant) => break self.pushed(&place, &grant).await,
                    Woken::Ask => {
                        asleep = false;
                        place.want_wake();
                        self.core.renewer.poke(refreshed.ticket);
                    }
                },
                news = place.news() => match news {
                    News::Waiting(another) => {
                        wake = another;
                        asleep = true;
                    }
                    News::Gone => break Ok(Step::Again),
                    News::Failed(error) => {
                        undo(self.core, stake, self.now());
                        break Err(error);
                    }
                    News::Yours { sent, granted } => {
                        break self.number(&stake, sent, granted).await;
                    }
                },
            }
        };
        drop(refreshed);
        self.queue.set_place(None);
        step
    }

    /// The key was handed to us. That happened after the last request that was answered *not yet*.
    async fn pushed(&self, place: &Place, grant: &Grant) -> Result<Step> {
        let since = place.not_yet();
        let hold = self.hold(&place.stake, grant, since);
        if !hold.is_worth_having() {
            // The message took longer than its term, counted from a moment that was before it: ask.
            let sent = self.now();
            let answer = self.core.engine.renew(std::slice::from_ref(&place.stake)).await.pop();
            if let Some(Renewed::Kept(granted)) = answer {
                hold.prolong(sent, granted);
            }
            // This answer may have taken longer than the term, too: a lease is valid when it is handed out.
            if !hold.is_worth_having() {
                undo(self.core, place.stake.clone(), sent);
                return Ok(Step::Again);
            }
        }
        Ok(Step::Done(Entered::Held { hold, urgent: true }))
    }

    /// It is ours, but the message with the number was lost: claiming what we hold mints another.
    async fn number(&self, stake: &Stake, held_since: Moment, granted: Duration) -> Result<Step> {
        let claim = self.claim(stake.owner, false);
        let sent = self.now();
        let answer = self.core.engine.claim(&claim).await;
        if let Ok(Answer::Granted(grant)) = &answer {
            let (since, term) = if grant.made { (sent, grant.term) } else { (held_since, granted) };
            let hold = self.hold(stake, &Grant { term, ..*grant }, since);
            if hold.is_worth_having() {
                return Ok(Step::Done(Entered::Held { hold, urgent: true }));
            }
        }
        undo(self.core, stake.clone(), sent);
        match answer {
            // The next claim finds out whether the store is there.
            Err(error) if error.kind() != ErrorKind::Unavailable => Err(error),
            _ => Ok(Step::Again),
        }
    }
}

/// Whether the engine is there: busy, and refusals with a reason, are answers.
fn is_answer(answer: &Result<Answer>) -> bool {
    answer.as_ref().err().is_none_or(|error| error.kind() != ErrorKind::Unavailable)
}

/// A place that the renewer refreshes as long as this lives.
struct Refreshed<'a> {
    core: &'a Core,
    ticket: Ticket,
}

impl Drop for Refreshed<'_> {
    fn drop(&mut self) {
        self.core.renewer.forget(self.ticket);
    }
}

/// Leaves a queue, or gives back what was handed over meanwhile.
async fn leave(core: &Arc<Core>, stake: Stake) {
    if core.engine.release(&stake).await.is_err() {
        undo(core, stake, core.background.now());
    }
}

/// Undoes what may be there, in the background: until the store has answered, or a term is over and
/// the store has let go by itself; and once more after the time limit of the claim, because a claim
/// on another connection may have been overtaken (R3). A store that stood still finds such claims when it goes on: so that is counted
/// from its answer, too.
pub(crate) fn undo(core: &Arc<Core>, stake: Stake, sent: Moment) {
    let (engine, background) = (core.engine.clone(), core.background.clone());
    let again = sent + REQUEST_LIMIT * 2;
    core.background.spawn(async move {
        let until = background.now() + stake.term;
        let mut pause = Duration::from_millis(20);
        while let Err(error) = engine.release(&stake).await {
            if background.now() >= until {
                tracing::warn!(key = %stake.key, owner = %stake.owner, %error, "could not be undone; it ends with its term");
                return;
            }
            background.sleep_until(background.now() + pause).await;
            pause = (pause * 2).min(Duration::from_secs(1));
        }
        // Nobody has to wait for this one.
        let again = again.max(background.now() + REQUEST_LIMIT);
        background.requests().clone().spawn(async move {
            background.sleep_until(again).await;
            let _ = engine.release(&stake).await;
        });
    });
}

fn too_late() -> Error {
    Error::new(ErrorKind::Unavailable, "the grant came later than its own term and was given back")
        .advice("use a longer term, or look why the store answers so slowly")
}

/// What the renewer has found out about a place.
#[derive(Debug)]
pub(crate) enum News {
    /// It holds the key: the message that told of it was lost.
    Yours { sent: Moment, granted: Duration },
    /// It still waits; here is another wake, which was asked for.
    Waiting(Wake),
    /// It is not in the queue any more.
    Gone,
    /// The engine has not answered for too long.
    Failed(Error),
}

/// Who is in the way, for people.
#[derive(Clone, Debug, Default)]
pub(crate) struct InTheWay {
    pub(crate) holder: Option<String>,
    pub(crate) ahead: Option<usize>,
}

/// A place in the store's queue, as the renewer refreshes it and an acquisition waits on it.
#[derive(Debug)]
pub(crate) struct Place {
    pub(crate) stake: Stake,
    state: Mutex<PlaceState>,
    told: Notify,
}

#[derive(Debug)]
struct PlaceState {
    /// When the last request that was answered *not yet* was sent: a grant that is pushed was made
    /// after that, so its validity counts from there (R1).
    not_yet: Moment,
    in_the_way: InTheWay,
    /// Whether the wake that is waited on has ended.
    wants_wake: bool,
    news: Option<News>,
}

impl Place {
    /// The place that an answer speaks of, and the wake to wait on.
    fn new(stake: Stake, sent: Moment, busy: Busy) -> (Place, Wake) {
        let in_the_way = InTheWay { holder: busy.holder, ahead: busy.ahead };
        let state = PlaceState { not_yet: sent, in_the_way, wants_wake: false, news: None };
        (Place { stake, state: Mutex::new(state), told: Notify::new() }, busy.wake)
    }

    fn lock(&self) -> MutexGuard<'_, PlaceState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The renewer heard that it still waits.
    pub(crate) fn still_waiting(&self, sent: Moment, busy: Busy) {
        let wants_wake = {
            let mut state = self.lock();
            state.not_yet = state.not_yet.max(sent);
            state.in_the_way = InTheWay { holder: busy.holder, ahead: busy.ahead };
            std::mem::take(&mut state.wants_wake)
        };
        if wants_wake {
            self.tell(News::Waiting(busy.wake));
        }
    }

    /// The wake has ended: the next answer's wake takes its place.
    fn want_wake(&self) {
        self.lock().wants_wake = true;
    }

    pub(crate) fn in_the_way(&self) -> InTheWay {
        self.lock().in_the_way.clone()
    }

    fn not_yet(&self) -> Moment {
        self.lock().not_yet
    }

    pub(crate) fn tell(&self, news: News) {
        self.lock().news = Some(news);
        self.told.notify_one();
    }

    async fn news(&self) -> News {
        loop {
            if let Some(news) = self.lock().news.take() {
                return news;
            }
            self.told.notified().await;
        }
    }
}
