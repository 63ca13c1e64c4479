//! The decision for a daily or cron job.
//!
//! The record has the latest scheduled time that a run has served. No run lowers it, so no time is served twice, even
//! while callers have different schedules. If the store may have lost the record of a time's run, that time is
//! *unknown*, and is not served either.

use std::cmp::Ordering;
use std::time::Duration;

use super::{
    Amendment, Coverage, Decision, MAX_MISSED_TIMES, Plan, Purpose, Request, Skip, StoreTimes, Upcoming,
    has_succeeded,
};
use crate::base::error::{Error, ErrorKind, Result};
use crate::primitives::once::calendar::{Calendar, Timing, parse_tick, valid_second};
use crate::primitives::once::overdue::{next_run, seconds};
use crate::primitives::once::record::{Registration, StoredRun};
use crate::primitives::once::schedule::Schedule;

/// The inputs of one decision.
struct Case<'a> {
    schedule: &'a Schedule,
    calendar: &'a Calendar,
    stored: Option<&'a StoredRun>,
    now: Duration,
    /// `now` in whole seconds.
    second: i64,
    /// The time up to which the calendar has been served.
    served: i64,
}

pub(super) fn decide(
    request: &Request,
    schedule: &Schedule,
    calendar: &Calendar,
    stored: Option<&StoredRun>,
    StoreTimes { now, complete_since }: StoreTimes,
) -> Result<Decision> {
    let is_repair = request.purpose == Purpose::Repair;
    if let Some(zone) = stored.and_then(zone_of).filter(|_| !request.change_zone && !is_repair) {
        calendar.zone().check(zone)?;
    }
    let second = valid_second(now)?;
    let last = stored.and_then(StoredRun::as_run);
    let is_from_future = last.is_some_and(StoredRun::is_from_future);
    let (timing, time) = match schedule.catch_up {
        Some(_) => (Timing::Exact, calendar.latest(second)),
        None => (Timing::Early, calendar.latest_opened(second, schedule.slack)),
    };
    // A forced run is how an operator replaces a record that a wrong clock has dated.
    let counted = last.filter(|_| !(is_from_future && request.force));
    let served = counted.map_or(i64::MIN, |last| calendar.served_by(last, second, schedule.slack, timing));
    let case = Case { schedule, calendar, stored, now: now.unwrap_or_default(), second, served };

    let coverage = match served.cmp(&time) {
        Ordering::Less => Coverage::Earlier,
        Ordering::Equal => Coverage::Same,
        // After an edit, a run may have been earlier than this schedule allows. Its failure can still be retried.
        Ordering::Greater if timing == Timing::Early && !is_from_future => Coverage::Same,
        Ordering::Greater => Coverage::Later,
    };
    // A run that was handed back needs a successor, even if that is the run for a later time.
    let is_continued = last.is_some_and(|last| {
        request.continues(last) && (coverage == Coverage::Same || last.details().is_handed_back)
    });
    let is_too_old =
        !is_continued && schedule.catch_up.is_some_and(|catch_up| case.time_since(time) > catch_up);
    let is_due = request.is_due(schedule, last, coverage) && (request.force || !is_too_old);
    // A record that says `running` for an earlier time may be stale too, so it does not make this time known.
    let is_wanted = request.purpose == Purpose::Run && coverage == Coverage::Earlier && !is_too_old;
    let error = complete_since.filter(|_| is_wanted).and_then(|since| case.unknown(time, timing, since));
    if request.purpose != Purpose::Run || !is_due || error.is_some() {
        let usual = || if is_repair { case.repair() } else { case.amendment() };
        let amendment = request.unserved.and_then(|time| case.missed(time)).or_else(usual).map(Box::new);
        // One call must be enough to change the time zone.
        let needs_lock = amendment.is_some() && case.has_other_zone();
        let upcoming = case.upcoming();
        return Ok(Decision::Skip(Skip { error, needs_lock, amendment, upcoming, ..Skip::after(last) }));
    }

    let served = served.max(time);
    let mut plan = Plan::after(last, schedule, calendar.tick(second, served, schedule.slack), now);
    plan.details.served = Some(served);
    plan.details.is_repeat = has_succeeded(last, coverage);
    plan.details.attempt = request.attempt_after(last, coverage).filter(|_| !plan.details.is_repeat);
    plan.details.registration = case.registration(calendar.time_after(served));
    plan.scheduled_at = Some(calendar.scheduled_time(if request.force { time } else { served }));
    if let Some(first) = case.first_unserved().filter(|_| timing == Timing::Exact) {
        // Only the times of the schedule that was in force have fallen due.
        let former = stored.and_then(|stored| Calendar::registered(stored).or_else(|| Calendar::of(stored)));
        plan.missed_times = former.as_ref().unwrap_or(calendar).count_times(first, time, MAX_MISSED_TIMES);
    }
    Ok(Decision::Run(Box::new(plan)))
}

impl Case<'_> {
    fn time_since(&self, time: i64) -> Duration {
        seconds(self.second - time) + Duration::from_nanos(self.now.subsec_nanos().into())
    }

    /// Returns the error for an unserved time, if a run for it could have begun before the records became complete.
    fn unknown(&self, time: i64, timing: Timing, complete_since: Duration) -> Option<Error> {
        let earliest_start = match timing {
            Timing::Exact => time,
            Timing::Early => self.calendar.opening(time, self.schedule.slack),
        };
        (seconds(earliest_start) < complete_since).then(|| {
            let since = i64::try_from(complete_since.as_secs()).unwrap_or(self.second);
            let what = format!(
                "it is unknown whether the job has run for {}, because the store's server was started or promoted at \
                 {} and may lack earlier records",
                self.calendar.scheduled_time(time),
                self.calendar.scheduled_time(since)
            );
            Error::new(ErrorKind::RunUnknown, what).advice(
                "if it has not run, pass --force to `tenure run` once; if it may run twice, allow retries with \
                 --retries (retries in a program)",
            )
        })
    }

    fn upcoming(&self) -> Option<Upcoming> {
        self.schedule.catch_up?;
        let time = self.calendar.time_after(self.second)?;
        let is_near = time > self.served && self.calendar.opening(time, self.schedule.slack) <= self.second;
        is_near.then(|| Upcoming { time, delay: seconds(time).saturating_sub(self.now) })
    }

    /// Returns the first time that has fallen due since the last run. An edit of the schedule can remove that time only
    /// until it is overdue, and the times that an edit adds to the past never fell due.
    fn first_unserved(&self) -> Option<i64> {
        let next = next_run(self.stored?, Some(self.now))?;
        next.due.filter(|due| *due <= self.second && (next.is_overdue || self.calendar.latest(*due) == *due))
    }

    fn registration(&self, due: Option<i64>) -> Option<Registration> {
        Some(Registration {
            due: due?,
            catch_up: self.schedule.catch_up?,
            schedule: self.calendar.to_string(),
        })
    }

    fn has_other_zone(&self) -> bool {
        self.stored.and_then(zone_of).is_some_and(|zone| !self.calendar.zone().has_name(zone))
    }

    /// Returns a record that is overdue since `time`, if it is too late for that time and the store has no run at all.
    ///
    /// After a loss of data, the job would otherwise be registered as new, which ends a true alert.
    fn missed(&self, time: i64) -> Option<Amendment> {
        let registration = self.registration(Some(time))?;
        let registered = self.stored.and_then(|stored| stored.details().registration.as_ref());
        let is_missed = self.calendar.latest(time) == time && self.time_since(time) > registration.catch_up;
        let is_unrecorded = self.stored.and_then(StoredRun::as_run).is_none()
            && registered.is_none_or(|registered| registered.due > time);
        let stored = self.stored.cloned().unwrap_or_else(StoredRun::lasting_blank);
        (is_missed && is_unrecorded && !self.has_other_zone())
            .then(|| Amendment { record: Some(stored.amended(None, Some(registration))) })
    }

    /// Returns the record with this caller's registration, if the job has none or is overdue under another schedule.
    ///
    /// A schedule whose times are served belongs to a live deployment, and stays. The record also stays if this caller
    /// has missed one of its own times since the overdue one. That alert is true, and two deployments would otherwise
    /// take turns to move it to a later time.
    fn repair(&self) -> Option<Amendment> {
        let mut settled = self.second;
        if let Some(stored) = self.stored.filter(|stored| stored.is_of_a_job()) {
            let missed = next_run(stored, Some(self.now)).filter(|next| next.is_overdue)?;
            if self.has_other_zone() || Schedule::of(stored).describe() == self.schedule.describe() {
                return None;
            }
            settled = missed.due.map_or(self.second, |due| due - 1);
        }
        let registration = self.registration(self.calendar.time_after(settled.max(self.served)))?;
        if self.time_since(registration.due) > registration.catch_up {
            return None;
        }
        let stored = self.stored.cloned().unwrap_or_else(StoredRun::lasting_blank);
        Some(Amendment { record: Some(stored.amended(None, Some(registration))) })
    }

    /// Returns the record with this caller's time zone and registration, if it has others.
    fn amendment(&self) -> Option<Amendment> {
        let due = self.first_unserved().or_else(|| self.calendar.time_after(self.second.max(self.served)));
        let registration = self.registration(due);
        let registered = self.stored.and_then(|stored| stored.details().registration.as_ref());
        let is_new =
            registration.as_ref().is_some_and(|own| !registered.is_some_and(|it| it.has_settings_of(own)));
        if !self.has_other_zone() && !is_new {
            return None;
        }
        let stored = self.stored.cloned().unwrap_or_else(StoredRun::lasting_blank);
        let tick = self.calendar.adopted_tick(stored.tick(), self.schedule.slack);
        Some(Amendment { record: Some(stored.amended(tick, registration)) })
    }
}

/// Returns the name of the time zone that is stored with a job.
fn zone_of(stored: &StoredRun) -> Option<&str> {
    match &stored.details().registration {
        Some(registration) => registration.schedule.rsplit(' ').next(),
        None => Some(parse_tick(stored.tick())?.zone),
    }
}
