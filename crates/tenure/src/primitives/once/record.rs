//! The run record of a job that runs once: its stored format, and what callers see of it.

mod details;

use std::fmt;
use std::time::Duration;

pub(super) use self::details::Details;
#[cfg(feature = "daily")]
pub(super) use self::details::Registration;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Owner;
use crate::contract::{Holder, Record, View};

/// The number of digits in which the tick of a daily run describes its day.
pub(super) const DAY_DIGITS: usize = 7;
/// The age of the run in a [blank](RunRecord::blank) record. It exceeds any period.
const BLANK_AGE: Duration = Duration::from_secs(1000 * 365 * 86_400);
/// The cause of a run whose end was never recorded.
const DIED: &str = "the process died or lost its lock";
/// The cause that older clients show for a run that was handed back.
const HANDED_BACK: &str = "the run was handed back";
/// How far a run's start may be ahead of the store's clock, as after a failover, before it counts as wrongly dated.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(60);

/// The state of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(rename_all = "lowercase"))]
pub enum RunState {
    /// The run is in progress.
    Running,
    /// The run succeeded.
    Done,
    /// The run failed, or its process died.
    Failed,
}

impl fmt::Display for RunState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            RunState::Running => "running",
            RunState::Done => "done",
            RunState::Failed => "failed",
        })
    }
}

/// The last run of a job. If a job with `catch_up` is skipped before its first run, this is a
/// [placeholder](LastRun::exists).
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct LastRun {
    /// The state of the run.
    pub state: RunState,
    /// How long ago the run started, by the store's clock.
    pub started_ago: Duration,
    /// The process and host that ran the job, as `pid@host`.
    pub host: String,
    /// The run's tick, if it had one. For a daily or cron job, this is the run's start time and the time zone.
    pub tick: Option<String>,
}

impl LastRun {
    /// Returns whether the job has run. If not, the other fields mean nothing: they describe a run without a host that
    /// succeeded a thousand years ago.
    #[must_use]
    pub fn exists(&self) -> bool {
        !self.host.is_empty()
    }

    pub(super) fn placeholder() -> LastRun {
        LastRun { state: RunState::Done, started_ago: BLANK_AGE, host: String::new(), tick: None }
    }
}

impl View {
    /// Returns the last run of the job with this key, or `None` if it has never run or its record has expired.
    #[must_use]
    pub fn last_run(&self) -> Option<LastRun> {
        Some(RunRecord::read(self, JobLock::AsInView).ok()??.as_run()?.last_run())
    }
}

impl Record {
    /// Returns how long the store must keep this record after it was written, if it may then delete the record
    /// unconditionally. This is `None` for a record without an expiry, and for the record of a run in progress. It is
    /// also `None` for a record that expires immediately, which must still keep [older](Record::is_older_than) ones
    /// out.
    #[must_use]
    pub fn ttl(&self) -> Option<Duration> {
        let record = RunRecord::decode(&self.0).ok().filter(|record| record.state != RunState::Running)?;
        record.details.keep.filter(|keep| !keep.is_zero())
    }

    /// Returns whether the same owner wrote this record before `stored`. Such a write has arrived late, and must not
    /// replace `stored`.
    #[must_use]
    pub fn is_older_than(&self, stored: &Record) -> bool {
        let write_of = |record: &Record| {
            let details = RunRecord::decode(&record.0).ok()?.details;
            details.owner.zip(details.write)
        };
        write_of(self)
            .zip(write_of(stored))
            .is_some_and(|(own, stored)| own.0 == stored.0 && own.1 < stored.1)
    }

    /// Returns whether this record has expired at the given age, provided that its key has no holder.
    #[must_use]
    pub fn is_expired(&self, age: Duration) -> bool {
        RunRecord::decode(&self.0).is_ok_and(|record| record.is_expired(age))
    }
}

/// Who holds the job's lock while its record is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum JobLock {
    AsInView,
    /// No run can be in progress.
    HeldByReader,
}

/// The record of a run, as it is stored with the key. The format is stable, because other versions read it.
///
/// The format is `run1 <running|done|failed> <ms from the start to the write> <pid@host><details> <tick>`, where the
/// [`details`] and the tick are optional. The tick of a daily or cron job is its start by the store's clock, with the
/// time zone: `2026-12-21T01:00:03Z[Europe/Berlin]`. A daily job adds a fraction of a second, which the module `daily`
/// defines.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct RunRecord {
    state: RunState,
    took: Duration,
    host: String,
    pub(super) details: Details,
    tick: String,
}

impl RunRecord {
    /// Returns the record of a run of this process that begins now.
    pub(super) fn started(tick: &str, details: Details) -> RunRecord {
        let host =
            crate::base::process::escaped_label(|character| !character.is_whitespace() && character != ';');
        RunRecord { state: RunState::Running, took: Duration::ZERO, host, details, tick: tick.to_owned() }
    }

    /// Returns a record that stands for no run at all. It expires immediately. Versions that know no expiry see a run
    /// without a tick that failed long ago, which suppresses nothing.
    pub(super) fn blank() -> RunRecord {
        let details = Details { keep: Some(Duration::ZERO), ..Details::default() };
        RunRecord::started("", details).ended(RunState::Failed, BLANK_AGE)
    }

    /// Reads the record of a key, unless there is none or it has expired. The record of a run in progress never
    /// expires.
    pub(super) fn read(view: &View, job_lock: JobLock) -> Result<Option<StoredRun>> {
        let Some((record, age)) = &view.record else { return Ok(None) };
        let mut record = RunRecord::decode(&record.0)?;
        let is_held =
            job_lock == JobLock::AsInView && view.holders.iter().any(|holder| record.may_be_of(holder));
        let has_died = record.state == RunState::Running && !is_held;
        if has_died {
            record.state = RunState::Failed;
            record.details.cause = Some(DIED.to_owned());
            record.details.died = record.details.owner;
        }
        Ok(record.with_age(*age))
    }

    /// Whether the run's end is recorded. Otherwise only the key's holders show whether it is still in progress.
    pub(super) fn has_ended(&self) -> bool {
        self.state != RunState::Running
    }

    /// Returns the run of a record of this age, unless the record has expired.
    pub(super) fn with_age(self, age: Duration) -> Option<StoredRun> {
        let is_expired = self.has_ended() && self.is_expired(age);
        (!is_expired).then_some(StoredRun { record: self, age, now: None })
    }

    fn may_be_of(&self, holder: &Holder) -> bool {
        // Released versions record no owner. Stores escape a host's name in different ways, but not the process ID.
        let pid = |label: &str| label.split_once('@').and_then(|(pid, _)| pid.parse::<u32>().ok());
        match self.details.owner {
            Some(owner) => holder.owner == Some(owner),
            None => holder.host.as_deref().and_then(pid).is_none_or(|holder| pid(&self.host) == Some(holder)),
        }
    }

    fn is_expired(&self, age: Duration) -> bool {
        self.details.keep.is_some_and(|keep| age >= keep)
    }

    /// Returns the record of the run's end. If that end is already recorded, the run keeps its duration.
    pub(super) fn ended(&self, mut state: RunState, took: Duration) -> RunRecord {
        let mut details = self.details.clone();
        if details.is_handed_back {
            state = RunState::Failed;
            details.cause = Some(HANDED_BACK.to_owned());
        }
        details.ran = (self.state == state).then(|| self.details.ran.unwrap_or(self.took));
        RunRecord { state, took, details, ..self.clone() }
    }

    /// Returns this record with the time zone and the registration that other callers may have given its run.
    pub(super) fn with_amendments_of(mut self, stored: &StoredRun) -> RunRecord {
        stored.tick().clone_into(&mut self.tick);
        self.details.registration.clone_from(&stored.details().registration);
        self
    }

    /// Returns a record with the same start and expiry, to be written `elapsed` later than this one. A write resets the
    /// age of a record, so the age moves into its other fields.
    pub(super) fn aged(&self, elapsed: Duration) -> RunRecord {
        let keep = self.details.keep.map(|keep| keep.saturating_sub(elapsed));
        let details = Details { keep, ran: self.recorded_duration(), ..self.details.clone() };
        RunRecord { took: self.took + elapsed, details, ..self.clone() }
    }

    fn recorded_duration(&self) -> Option<Duration> {
        (self.has_ended() && !self.has_died()).then(|| self.details.ran.unwrap_or(self.took))
    }

    fn has_died(&self) -> bool {
        self.details.cause.as_deref() == Some(DIED)
    }

    /// Returns the record as an owner's write with this number stores it.
    pub(super) fn numbered(&self, owner: Owner, write: u32) -> Record {
        let details = Details { owner: Some(owner), write: Some(write), ..self.details.clone() };
        Record(RunRecord { details, ..self.clone() }.encode().into())
    }

    fn encode(&self) -> String {
        let tick = if self.tick.is_empty() { String::new() } else { format!(" {}", self.tick) };
        format!("run1 {} {} {}{}{tick}", self.state, self.took.as_millis(), self.host, self.details)
    }

    pub(super) fn decode(record: &[u8]) -> Result<RunRecord> {
        let read = || {
            let mut words = std::str::from_utf8(record).ok()?.strip_prefix("run1 ")?.splitn(4, ' ');
            let state = match words.next()? {
                "running" => RunState::Running,
                "done" => RunState::Done,
                "failed" => RunState::Failed,
                _ => return None,
            };
            let took = Duration::from_millis(words.next()?.parse().ok()?);
            let host = words.next()?;
            let (host, details) = host.split_once(';').unwrap_or((host, ""));
            let tick = words.next().unwrap_or_default().to_owned();
            Some(RunRecord { state, took, host: host.to_owned(), details: Details::parse(details), tick })
        };
        read().ok_or_else(|| {
            Error::new(ErrorKind::NotALock, "the record stored with the key is not a run record")
                .advice("choose another key")
        })
    }
}

/// A record that was read from the store, with its age at that moment.
#[derive(Clone, Debug)]
pub(super) struct StoredRun {
    record: RunRecord,
    age: Duration,
    /// The store's time at that moment, if it was read.
    now: Option<Duration>,
}

impl StoredRun {
    /// Returns a [blank](RunRecord::blank) record that does not expire.
    #[cfg(feature = "daily")]
    pub(super) fn lasting_blank() -> StoredRun {
        let record = RunRecord { details: Details::default(), ..RunRecord::blank() };
        StoredRun { record, age: Duration::ZERO, now: None }
    }

    pub(super) fn with_store_time(self, now: Option<Duration>) -> StoredRun {
        StoredRun { now, ..self }
    }

    /// Returns the record as it would be read `elapsed` later, unless it has expired by then.
    pub(super) fn later(&self, elapsed: Duration) -> Option<StoredRun> {
        self.record.clone().with_age(self.age + elapsed)
    }

    /// Returns `None` for a blank record, which may carry a registration but stands for no run.
    pub(super) fn as_run(&self) -> Option<&StoredRun> {
        (self.record.took < BLANK_AGE).then_some(self)
    }

    /// Whether the record has a run or a registration. An older version that rewrites a record drops the latter.
    pub(super) fn is_of_a_job(&self) -> bool {
        self.as_run().is_some() || self.details().registration.is_some()
    }

    pub(super) fn age(&self) -> Duration {
        self.age
    }

    pub(super) fn has_record_of(&self, other: &StoredRun) -> bool {
        self.record == other.record
    }

    pub(super) fn state(&self) -> RunState {
        self.record.state
    }

    /// Returns the tick as it is stored. It is empty if the run had none.
    pub(super) fn tick(&self) -> &str {
        &self.record.tick
    }

    pub(super) fn details(&self) -> &Details {
        &self.record.details
    }

    /// Whether the record names its owner, which those of released versions do not.
    pub(super) fn has_owner(&self) -> bool {
        self.details().owner.is_some()
    }

    /// Returns how long the run took or has taken so far, unless its end is unknown.
    pub(super) fn duration(&self) -> Option<Duration> {
        match self.state() {
            RunState::Running => Some(self.started_ago()),
            _ => self.record.recorded_duration(),
        }
    }

    /// Returns how long ago the run ended, or started if its end is unknown.
    pub(super) fn ended_ago(&self) -> Duration {
        self.started_ago().saturating_sub(self.duration().unwrap_or_default())
    }

    pub(super) fn has_died(&self) -> bool {
        self.record.has_died()
    }

    /// Returns the owner that began the run, if the run has not recorded an end.
    pub(super) fn unfinished_owner(&self) -> Option<Owner> {
        if self.record.has_ended() { self.details().died } else { self.details().owner }
    }

    /// Returns how many runs have failed since the last success. A run that is in progress or was handed back does not
    /// change that.
    pub(super) fn consecutive_failures(&self) -> u32 {
        match self.state() {
            RunState::Done => 0,
            RunState::Failed if !self.details().is_handed_back => self.details().failures.saturating_add(1),
            RunState::Running | RunState::Failed => self.details().failures,
        }
    }

    /// Returns whether the run started in the future, because the store's clock was wrong then or is wrong now.
    pub(super) fn is_from_future(&self) -> bool {
        self.start().zip(self.now).is_some_and(|(start, now)| start > now + MAX_CLOCK_SKEW)
    }

    /// Returns the run's start by the store's clock. Released versions record it only in the tick of a calendar job.
    fn start(&self) -> Option<Duration> {
        #[cfg(feature = "daily")]
        if self.details().start.is_none() && !self.details().has_named_tick {
            return super::calendar::parse_tick(self.tick())?.began.try_into().ok().map(Duration::from_secs);
        }
        self.details().start
    }

    /// Returns the expiry that the run was given, which [`aged`](RunRecord::aged) shortens in the record.
    pub(super) fn configured_keep(&self) -> Option<Duration> {
        let shortened_by = self.record.took.saturating_sub(self.duration().unwrap_or_default());
        Some(self.details().keep?.saturating_add(shortened_by))
    }

    /// Returns how long ago the last successful run ended, which may be an earlier one.
    pub(super) fn succeeded_ago(&self) -> Option<Duration> {
        match self.state() {
            RunState::Done => Some(self.started_ago().saturating_sub(self.duration()?)),
            _ => Some(self.started_ago().saturating_add(self.details().success?)),
        }
    }

    #[cfg(feature = "daily")]
    pub(super) fn amended(mut self, tick: Option<String>, registration: Option<Registration>) -> StoredRun {
        self.record.tick = tick.unwrap_or(self.record.tick);
        self.record.details.registration = registration;
        self
    }

    /// The record's age understates this if its write arrived late, and the recorded start does if the clock has since
    /// been set back. The larger of the two therefore counts.
    pub(super) fn started_ago(&self) -> Duration {
        let since_start = self.now.zip(self.details().start).map(|(now, start)| now.saturating_sub(start));
        (self.age + self.record.took).max(since_start.unwrap_or_default())
    }

    pub(super) fn last_run(&self) -> LastRun {
        let tick = (!self.tick().is_empty()).then(|| without_day(self.tick()));
        LastRun { state: self.state(), started_ago: self.started_ago(), host: self.record.host.clone(), tick }
    }

    /// Returns the record to write back `elapsed` after this one was read.
    pub(super) fn rewritten(&self, elapsed: Duration) -> RunRecord {
        self.record.aged(self.age + elapsed)
    }
}

/// Removes the description of the day from a daily tick, because it means nothing to users.
fn without_day(tick: &str) -> String {
    let shortened = tick.split_once("Z[").and_then(|(time, zone)| {
        let (seconds, day) = time.split_once('.')?;
        let is_day = day.len() == DAY_DIGITS && day.bytes().all(|byte| byte.is_ascii_digit());
        is_day.then(|| format!("{seconds}Z[{zone}"))
    });
    shortened.unwrap_or_else(|| tick.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::contract::{Mode, Wake};

    fn started(tick: &str) -> RunRecord {
        RunRecord { host: "77@web-1".into(), ..RunRecord::started(tick, Details::default()) }
    }

    fn view(record: Record, age: Duration, owners: &[u128]) -> View {
        let holder = |id: &u128| Holder {
            owner: Some(Owner::from_id(*id)),
            mode: Mode::Exclusive,
            remaining: Duration::ZERO,
            raw: None,
            host: Some(format!("{id}@web_1")),
            since_unix_ms: None,
            value: Vec::new(),
        };
        let holders = owners.iter().map(holder).collect();
        View { holders, waiters: vec![], record: Some((record, age)), physical: vec![], wake: Wake::never() }
    }

    #[test]
    fn golden_records() {
        let record = started("2026-12-17T02:00 UTC");
        assert_eq!(record.encode(), "run1 running 0 77@web-1 2026-12-17T02:00 UTC");
        let ended = record.ended(RunState::Done, Duration::from_millis(1_234));
        assert_eq!(ended.encode(), "run1 done 1234 77@web-1 2026-12-17T02:00 UTC");
        let without = started("").ended(RunState::Failed, Duration::ZERO);
        assert_eq!(without.encode(), "run1 failed 0 77@web-1");
        // A name is stored verbatim: otherwise it could compare as a later tick.
        let spaced = started(" a ");
        let mut expiring = ended.clone();
        expiring.details.keep = Some(Duration::from_micros(60_000_001));
        assert_eq!(expiring.encode(), "run1 done 1234 77@web-1;keep=60001 2026-12-17T02:00 UTC");
        // Text in a tick is never taken for an expiry.
        let lookalike = started("a;keep=0");
        for record in [record, ended, without, spaced, lookalike, RunRecord::blank()] {
            assert_eq!(RunRecord::decode(record.encode().as_bytes()).unwrap(), record);
        }
        for bad in ["", "run1", "run1 done", "run1 gone 0 a", "run2 done 0 a", "run1 done x a"] {
            assert_eq!(RunRecord::decode(bad.as_bytes()).unwrap_err().kind(), ErrorKind::NotALock, "{bad}");
        }
    }

    #[test]
    fn golden_details() {
        let mut record = started("7").ended(RunState::Failed, Duration::from_millis(5));
        let seconds = |seconds| Some(Duration::from_secs(seconds));
        record.details = Details {
            owner: Some(Owner::from_id(0xab)),
            write: Some(2),
            has_named_tick: true,
            every: seconds(1),
            cron: Some("0 2 * * MON".to_owned()),
            slack: seconds(2),
            exit_status: Some(3),
            cause: Some("ä;keep=0\n".to_owned()),
            ran: seconds(4),
            success: seconds(5),
            start: seconds(7),
            served: Some(-8),
            failures: 9,
            attempt: Some(12),
            is_handed_back: true,
            is_repeat: true,
            died: Some(Owner::from_id(0xcd)),
            registration: Some(details::Registration {
                due: 10,
                catch_up: Duration::from_secs(11),
                schedule: "0 2,4 * * * UTC".to_owned(),
            }),
            keep: seconds(6),
        };
        let text = "run1 failed 5 77@web-1;owner=000000000000000000000000000000ab;write=0000000002;by=tick;\
                    every=1000;cron=0%202%20*%20*%20MON;slack=2000;exit=3;cause=%C3%A4%3Bkeep%3D0%0A;ran=4000;\
                    success=5000;start=7000;served=-8;failures=9;attempt=12;back=1;repeat=1;\
                    died=000000000000000000000000000000cd;\
                    next=10,11000,0%202,4%20*%20*%20*%20UTC;keep=6000 7";
        assert_eq!(record.encode(), text);
        assert_eq!(RunRecord::decode(text.replace(";exit", ";later=1;exit").as_bytes()).unwrap(), record);
    }

    #[test]
    fn only_an_earlier_write_of_the_same_owner_is_older() {
        let write = |owner, number| started("").numbered(Owner::from_id(owner), number);
        assert!(write(1, 9).is_older_than(&write(1, 10)));
        for stored in [write(1, 9), write(1, 8), write(2, 10), Record(started("").encode().into())] {
            assert!(!write(1, 9).is_older_than(&stored), "{stored:?}");
        }
    }

    #[test]
    fn the_start_precedes_the_record() {
        let age = Duration::from_secs(5);
        let took = Duration::from_secs(60);
        let record = Record(started("").ended(RunState::Done, took).encode().into());
        assert_eq!(view(record, age, &[]).last_run().unwrap().started_ago, age + took);
    }

    #[test]
    fn a_run_is_in_progress_only_while_its_owner_holds_the_lock() {
        let state =
            |record: &Record, owners| view(record.clone(), Duration::ZERO, owners).last_run().unwrap().state;
        let current = started("").numbered(Owner::from_id(1), 1);
        assert_eq!(state(&current, &[1]), RunState::Running);
        assert_eq!(state(&current, &[2]), RunState::Failed);
        let released = Record(started("").encode().into());
        assert_eq!(state(&released, &[77]), RunState::Running);
        assert_eq!(state(&released, &[2]), RunState::Failed);
        assert_eq!(state(&released, &[]), RunState::Failed);
    }
}
