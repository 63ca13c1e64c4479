//! The run record of a job that runs once: its stored format, and what callers see of it.

use std::fmt;
use std::time::Duration;

use crate::base::error::{Error, ErrorKind, Result};
use crate::contract::{Record, View};

/// What separates the host of a record from its expiry. The SQL and Lua that prune records also look for it.
const KEEP_MARKER: &str = ";keep=";
/// The number of digits in which the tick of a daily run describes its day.
pub(super) const DAY_DIGITS: usize = 7;
/// The age of the run in a [blank](RunRecord::blank) record. It exceeds any period.
const BLANK_AGE: Duration = Duration::from_secs(1000 * 365 * 86_400);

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

/// The last run of a job.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct LastRun {
    /// The state of the run.
    pub state: RunState,
    /// How long ago the run started, by the store's clock.
    pub started_ago: Duration,
    /// The process and host that ran the job, as `pid@host`.
    pub host: String,
    /// The run's tick, if it had one. For a daily job, this is the run's start time and the time zone.
    pub tick: Option<String>,
}

impl LastRun {}

impl View {
    /// Returns the last run of the job with this key, or `None` if it has never run or its record has expired.
    #[must_use]
    pub fn last_run(&self) -> Option<LastRun> {
        Some(RunRecord::read(self, JobLock::of(self)).ok()??.last_run())
    }
}

impl Record {
    /// Returns how long the store must keep this record after it was written, if it may then delete the record
    /// unconditionally. This is `None` for a record without an expiry, and for the record of a run in progress.
    #[must_use]
    pub fn ttl(&self) -> Option<Duration> {
        RunRecord::decode(&self.0).ok().filter(|record| record.state != RunState::Running)?.keep
    }

    /// Returns whether this record has expired at the given age, provided that its key has no holder.
    #[must_use]
    pub fn is_expired(&self, age: Duration) -> bool {
        RunRecord::decode(&self.0).is_ok_and(|record| record.is_expired(age))
    }
}

/// Whether a client other than the reader of a record holds the job's lock, and so may still be running the job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum JobLock {
    Held,
    NoOtherHolder,
}

impl JobLock {
    pub(super) fn of(view: &View) -> JobLock {
        if view.holders.is_empty() { JobLock::NoOtherHolder } else { JobLock::Held }
    }
}

/// The record of a run, as it is stored with the key. The format is stable, because other versions read it.
///
/// The format is `run1 <running|done|failed> <duration in ms> <pid@host> <tick>`, where the tick is optional. The tick
/// of a daily run is its start by the store's clock, with the time zone: `2026-12-21T01:00:03Z[Europe/Berlin]`.
///
/// Released versions reject additional fields, so two later additions use text on which no decision of theirs depends:
///
/// - If the record expires, `;keep=<ms>` follows the host. The time counts from the write of the record.
/// - The fraction of a second in a daily tick describes the day to which the run belongs. The module `daily` defines
///   it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct RunRecord {
    state: RunState,
    took: Duration,
    host: String,
    tick: String,
    keep: Option<Duration>,
}

impl RunRecord {
    /// Returns the record of a run of this process that begins now.
    pub(super) fn started(tick: &str, keep: Option<Duration>) -> RunRecord {
        let host =
            crate::base::process::escaped_label(|character| !character.is_whitespace() && character != ';');
        RunRecord { state: RunState::Running, took: Duration::ZERO, host, tick: tick.to_owned(), keep }
    }

    /// Returns a record that stands for no run at all. It expires immediately. Versions that know no expiry see a run
    /// without a tick that failed long ago, which suppresses nothing.
    pub(super) fn blank() -> RunRecord {
        RunRecord::started("", Some(Duration::ZERO)).ended(RunState::Failed, BLANK_AGE)
    }

    /// Reads the record of a key, unless there is none or it has expired. The record of a run in progress never
    /// expires.
    pub(super) fn read(view: &View, job_lock: JobLock) -> Result<Option<StoredRun>> {
        let Some((record, age)) = &view.note else { return Ok(None) };
        let mut record = RunRecord::decode(&record.0)?;
        // A `running` record without a holder belongs to a run that died.
        if record.state == RunState::Running && job_lock == JobLock::NoOtherHolder {
            record.state = RunState::Failed;
        }
        if record.state != RunState::Running && record.is_expired(*age) {
            return Ok(None);
        }
        Ok(Some(StoredRun { record, age: *age }))
    }

    fn is_expired(&self, age: Duration) -> bool {
        self.keep.is_some_and(|keep| age >= keep)
    }

    pub(super) fn ended(&self, state: RunState, took: Duration) -> RunRecord {
        RunRecord { state, took, ..self.clone() }
    }

    pub(super) fn encode(&self) -> String {
        let state = match self.state {
            RunState::Running => "running",
            RunState::Done => "done",
            RunState::Failed => "failed",
        };
        let tick = if self.tick.is_empty() { String::new() } else { format!(" {}", self.tick) };
        let millis = self.keep.map(|keep| keep.as_nanos().div_ceil(1_000_000));
        let keep = millis.map(|millis| format!("{KEEP_MARKER}{millis}")).unwrap_or_default();
        format!("run1 {state} {} {}{keep}{tick}", self.took.as_millis(), self.host)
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
            let (host, keep) = split_expiry(words.next()?);
            let tick = words.next().unwrap_or_default().to_owned();
            Some(RunRecord { state, took, host: host.to_owned(), tick, keep })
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
}

impl StoredRun {
    pub(super) fn state(&self) -> RunState {
        self.record.state
    }

    /// Returns the tick as it is stored. It is empty if the run had none.
    pub(super) fn tick(&self) -> &str {
        &self.record.tick
    }

    #[cfg(feature = "daily")]
    pub(super) fn with_tick(self, tick: String) -> StoredRun {
        StoredRun { record: RunRecord { tick, ..self.record }, ..self }
    }

    pub(super) fn started_ago(&self) -> Duration {
        self.age + self.record.took
    }

    pub(super) fn last_run(&self) -> LastRun {
        let tick = (!self.tick().is_empty()).then(|| without_day(self.tick()));
        LastRun { state: self.state(), started_ago: self.started_ago(), host: self.record.host.clone(), tick }
    }

    /// Returns a record with the same start and expiry, to be written `elapsed` after this one was read. A write resets
    /// the age of a record, so the age moves into its other fields.
    pub(super) fn rewritten(&self, elapsed: Duration) -> RunRecord {
        let age = self.age + elapsed;
        let keep = self.record.keep.map(|keep| keep.saturating_sub(age));
        RunRecord { took: self.record.took + age, keep, ..self.record.clone() }
    }
}

/// Separates the host of a record from its expiry.
fn split_expiry(word: &str) -> (&str, Option<Duration>) {
    let split = word.rsplit_once(KEEP_MARKER).and_then(|(host, millis)| Some((host, millis.parse().ok()?)));
    split.map_or((word, None), |(host, millis)| (host, Some(Duration::from_millis(millis))))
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
    use crate::contract::Wake;

    #[test]
    fn golden_records() {
        let record =
            RunRecord { host: "77@web-1".into(), ..RunRecord::started("2026-12-17T02:00 UTC", None) };
        assert_eq!(record.encode(), "run1 running 0 77@web-1 2026-12-17T02:00 UTC");
        let ended = record.ended(RunState::Done, Duration::from_millis(1_234));
        assert_eq!(ended.encode(), "run1 done 1234 77@web-1 2026-12-17T02:00 UTC");
        let without = RunRecord { tick: String::new(), ..record.ended(RunState::Failed, Duration::ZERO) };
        assert_eq!(without.encode(), "run1 failed 0 77@web-1");
        // A name is stored verbatim: otherwise it could compare as a later tick.
        let spaced = RunRecord { tick: " a ".into(), ..record.clone() };
        let expiring = RunRecord { keep: Some(Duration::from_micros(60_000_001)), ..ended.clone() };
        assert_eq!(expiring.encode(), "run1 done 1234 77@web-1;keep=60001 2026-12-17T02:00 UTC");
        // Text in a tick is never taken for an expiry.
        let lookalike = RunRecord { tick: "a;keep=0".into(), ..record.clone() };
        for record in [record, ended, without, spaced, lookalike, RunRecord::blank()] {
            assert_eq!(RunRecord::decode(record.encode().as_bytes()).unwrap(), record);
        }
        for bad in ["", "run1", "run1 done", "run1 gone 0 a", "run2 done 0 a", "run1 done x a"] {
            assert_eq!(RunRecord::decode(bad.as_bytes()).unwrap_err().kind(), ErrorKind::NotALock, "{bad}");
        }
    }

    #[test]
    fn the_start_precedes_the_record_and_a_dead_run_has_failed() {
        let age = Duration::from_secs(5);
        let took = Duration::from_secs(60);
        let read = |record: &RunRecord, job_lock| {
            let note = Some((Record(record.encode().into()), age));
            let view = View { holders: vec![], waiters: vec![], note, physical: vec![], wake: Wake::never() };
            RunRecord::read(&view, job_lock).unwrap().unwrap().last_run()
        };
        let record = RunRecord::started("", None);
        assert_eq!(read(&record.ended(RunState::Done, took), JobLock::NoOtherHolder).started_ago, age + took);
        assert_eq!(read(&record, JobLock::Held).state, RunState::Running);
        assert_eq!(read(&record, JobLock::NoOtherHolder).state, RunState::Failed);
    }
}
