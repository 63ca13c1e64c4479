//! The rules of a job, stated over its whole history. They share no code with the library, which keeps one record.

use std::time::Duration;

use tenure::JobStatus;

pub(super) const MINUTE: u64 = 60;
pub(super) const HOUR: u64 = 3600;
pub(super) const DAY: u64 = 86_400;
pub(super) const PERIOD_SLACK: u64 = 90;
pub(super) const CATCH_UP: u64 = 45 * MINUTE;
const CALENDAR_SLACK: u64 = 5 * MINUTE;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Schedule {
    Tick(u64),
    Hourly,
    /// At this hour of each day.
    Daily(u64),
    /// At these hours of each day.
    Cron(&'static [u64]),
}

#[derive(Clone, Copy, Debug)]
#[allow(clippy::struct_excessive_bools, reason = "these are the job's independent settings")]
pub(super) struct Call {
    pub(super) caller: usize,
    pub(super) schedule: Schedule,
    pub(super) catches_up: bool,
    pub(super) retries: bool,
    pub(super) forces: bool,
    pub(super) rewinds: bool,
    pub(super) can_wait: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    Running,
    Succeeded,
    Failed,
    /// The run was never delivered, and this caller could not withdraw it. To all others, it has failed.
    NotWithdrawn(usize),
}

#[derive(Clone, Copy, Debug)]
pub(super) struct PastRun {
    /// The run's tick, scheduled time or date.
    pub(super) slot: u64,
    pub(super) started: u64,
    pub(super) end: End,
    pub(super) call: Call,
}

impl Schedule {
    fn hours(&self) -> &[u64] {
        match self {
            Schedule::Daily(hour) => std::slice::from_ref(hour),
            Schedule::Cron(hours) => hours,
            Schedule::Tick(_) | Schedule::Hourly => &[],
        }
    }

    fn is_scheduled(self, time: u64) -> bool {
        self.hours().contains(&(time % DAY / HOUR))
    }

    fn latest(self, moment: u64) -> u64 {
        (0..24).map(|hours| (moment / HOUR - hours) * HOUR).find(|time| self.is_scheduled(*time)).unwrap()
    }

    fn next(self, moment: u64) -> u64 {
        (1..=24).map(|hours| (moment / HOUR + hours) * HOUR).find(|time| self.is_scheduled(*time)).unwrap()
    }

    /// A daily job has one run per date, whatever its time.
    fn slot_of(self, time: u64) -> u64 {
        if matches!(self, Schedule::Daily(_)) { time / DAY } else { time }
    }
}

impl Call {
    /// Returns the scheduled time that this call is for.
    fn time(&self, now: u64) -> Option<u64> {
        let moment = if self.catches_up { now } else { now + CALENDAR_SLACK };
        (!self.schedule.hours().is_empty()).then(|| self.schedule.latest(moment))
    }

    fn slot(&self, now: u64) -> u64 {
        match self.schedule {
            Schedule::Tick(tick) => tick,
            _ => self.time(now).map_or(0, |time| self.schedule.slot_of(time)),
        }
    }
}

/// The runs that count, in order. A withdrawn run is removed, and so are all runs of a job that is forgotten.
#[derive(Clone, Debug, Default)]
pub(super) struct History {
    pub(super) runs: Vec<PastRun>,
    pub(super) registered_at: Option<u64>,
    restarted_at: Option<u64>,
    /// The runs before that restart, whether or not the store has kept them.
    before_restart: Vec<PastRun>,
}

impl History {
    pub(super) fn forget(&mut self) {
        *self = History { restarted_at: self.restarted_at, ..History::default() };
    }

    pub(super) fn restore(&mut self, snapshot: &History, now: u64) {
        self.before_restart.append(&mut self.runs);
        self.runs.clone_from(&snapshot.runs);
        self.registered_at = snapshot.registered_at;
        self.restarted_at = Some(now);
    }

    /// Returns whether a call must not run, because the store may have lost a run for its time.
    pub(super) fn is_unknown(&self, call: &Call, now: u64) -> bool {
        let Some(time) = call.time(now).filter(|_| !call.retries && !call.forces) else { return false };
        let earliest_start = if call.catches_up { time } else { time - CALENDAR_SLACK };
        Some(earliest_start) < self.restarted_at
            && Some(call.slot(now)) > self.highest()
            && !(call.catches_up && now - time >= CATCH_UP)
            && !self.is_covered(call, time)
    }

    /// Without catching up, a run covers every time of a cron schedule that had opened by its start.
    fn is_covered(&self, call: &Call, time: u64) -> bool {
        let earliness = |last: &PastRun| if last.call.catches_up { 0 } else { CALENDAR_SLACK };
        matches!(call.schedule, Schedule::Cron(_))
            && !call.catches_up
            && self.runs.last().is_some_and(|last| time <= last.started + earliness(last))
    }

    /// Returns the runs since the recorded tick was last lowered.
    fn since_rewind(&self) -> &[PastRun] {
        let lowers = |pair: &[PastRun]| pair[1].call.rewinds && pair[1].slot < pair[0].slot;
        &self.runs[self.runs.windows(2).rposition(lowers).map_or(0, |index| index + 1)..]
    }

    fn highest(&self) -> Option<u64> {
        self.since_rewind().iter().map(|run| run.slot).max()
    }

    fn has_succeeded(&self, slot: u64) -> bool {
        self.since_rewind().iter().any(|run| run.slot == slot && run.end == End::Succeeded)
    }

    fn failures(&self) -> impl Iterator<Item = &PastRun> {
        let ended = self.runs.iter().rev().filter(|run| run.end != End::Running);
        ended.take_while(|run| run.end != End::Succeeded)
    }

    pub(super) fn is_running(&self) -> bool {
        self.runs.last().is_some_and(|run| run.end == End::Running)
    }

    /// A run that was never delivered does not count for its own caller.
    pub(super) fn withdraw_for(&mut self, caller: usize) {
        self.runs.pop_if(|run| run.end == End::NotWithdrawn(caller));
    }

    pub(super) fn add(&mut self, call: Call, now: u64, end: End) {
        let slot =
            if call.rewinds { call.slot(now) } else { call.slot(now).max(self.highest().unwrap_or(0)) };
        self.runs.push(PastRun { slot, started: now, end, call });
    }

    pub(super) fn check_run(&self, call: &Call, now: u64, scheduled_at: Option<u64>) {
        assert!(!self.is_running(), "two runs overlap");
        assert_eq!(
            scheduled_at.is_some(),
            call.time(now).is_some(),
            "only a calendar job has a scheduled time"
        );
        if call.catches_up || call.forces {
            assert_eq!(scheduled_at, call.time(now), "the run does not serve the latest scheduled time");
        }
        let slot = scheduled_at.map_or(call.slot(now), |time| call.schedule.slot_of(time));
        if let (Schedule::Tick(_), false) = (call.schedule, call.rewinds) {
            assert!(Some(slot) >= self.highest(), "the recorded tick was lowered without a rewind");
        }
        if call.forces {
            return;
        }
        if call.catches_up {
            assert!(now - scheduled_at.unwrap() < CATCH_UP, "the run is too late");
        }
        assert!(!self.is_unknown(call, now), "an unknown time is run");
        let is_repeated = |run: &PastRun| {
            (run.call.schedule, run.call.catches_up) == (call.schedule, call.catches_up)
                && run.call.time(run.started) == scheduled_at
        };
        if scheduled_at.is_some() && !call.retries {
            assert!(!self.before_restart.iter().any(is_repeated), "a time runs again after a restart");
        }
        let Some(last) = self.runs.last() else { return };
        let is_retry = call.retries && last.end != End::Succeeded;
        if call.schedule == Schedule::Hourly {
            assert!(is_retry || now - last.started >= HOUR - PERIOD_SLACK, "the period has not passed");
        } else if !call.rewinds || Some(slot) >= self.highest() {
            assert!(!self.has_succeeded(slot), "a tick or time that has succeeded runs again");
            assert!(
                Some(slot) > self.highest() || (is_retry && Some(slot) == self.highest()),
                "it has had its run"
            );
        }
    }

    pub(super) fn check_failed_tick(&self, call: &Call, now: u64) {
        let tick = call.slot(now);
        assert!(matches!(call.schedule, Schedule::Tick(_)) && !call.retries && !call.forces);
        assert!(Some(tick) == self.highest() && !self.is_running(), "the tick has not failed");
        assert!(!self.has_succeeded(tick), "the tick has succeeded");
    }

    pub(super) fn check_skip(&self, call: &Call, now: u64) {
        assert!(!call.forces, "a forced run is skipped");
        assert!(!self.is_unknown(call, now), "an unknown time counts as a success");
        if let Schedule::Tick(tick) = call.schedule {
            assert!(self.has_succeeded(tick) || Some(tick) < self.highest(), "the tick is no success");
        }
        assert!(self.has_reason_to_skip(call, now), "the skip has no reason");
        if call.catches_up && call.can_wait {
            let next = call.schedule.next(now);
            let is_served = Some(call.schedule.slot_of(next)) <= self.highest();
            assert!(is_served || next - now > CALENDAR_SLACK, "the caller did not wait for the next time");
        }
    }

    fn has_reason_to_skip(&self, call: &Call, now: u64) -> bool {
        let time = call.time(now);
        if call.catches_up && now - time.unwrap() >= CATCH_UP {
            return true;
        }
        let Some(last) = self.runs.last() else { return false };
        let slot = call.slot(now);
        if self.is_running() && !call.retries && !matches!(call.schedule, Schedule::Tick(_)) {
            return true;
        }
        if call.schedule == Schedule::Hourly {
            return now - last.started < HOUR - PERIOD_SLACK && (!call.retries || last.end == End::Succeeded);
        }
        let was_repeated = || time.is_some() && self.failures().any(|run| run.call.forces);
        let is_settled =
            !call.retries || last.end == End::Succeeded || self.has_succeeded(slot) || was_repeated();
        match Some(slot).cmp(&self.highest()) {
            std::cmp::Ordering::Less => !call.rewinds,
            std::cmp::Ordering::Equal => is_settled,
            std::cmp::Ordering::Greater => time.is_some_and(|time| self.is_covered(call, time)) && is_settled,
        }
    }

    /// `only_schedule` is set if all callers catch up with one schedule.
    pub(super) fn check_status(
        &self,
        status: Option<&JobStatus>,
        only_schedule: Option<Schedule>,
        now: Duration,
    ) {
        let Some(status) = status else {
            assert!(self.runs.is_empty() && self.registered_at.is_none(), "the job has no status");
            return;
        };
        assert_eq!(status.has_run, !self.runs.is_empty());
        assert!(!status.is_from_future);
        let failures = self.failures().count();
        assert_eq!(status.consecutive_failures as usize, failures, "the failures are miscounted");
        assert!(failures == 0 || status.needs_attention(), "a failure does not stand");
        let last = self.runs.last();
        if let Some(last) = last.filter(|last| last.call.schedule == Schedule::Hourly) {
            let since_start = now.as_secs() - last.started;
            if since_start.abs_diff(HOUR + HOUR / 10) > 1 {
                assert_eq!(status.is_overdue, since_start > HOUR + HOUR / 10, "the run's start has moved");
            }
        }
        if let Some(schedule) = only_schedule {
            let first_due =
                schedule.next(last.map_or_else(|| self.registered_at.unwrap(), |last| last.started));
            assert_eq!(
                status.is_overdue,
                now > Duration::from_secs(first_due + CATCH_UP),
                "due at {first_due}"
            );
        }
    }
}
