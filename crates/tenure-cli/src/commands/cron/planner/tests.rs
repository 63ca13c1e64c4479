use super::super::attempt::Record;
use super::*;

/// 2027-01-01T02:00:00Z.
const TWO: u64 = 1_798_768_800;
const DAY: u64 = 86_400;

/// A replica whose wall clock is three minutes behind the store's. Times are the store's seconds.
struct Replica {
    job: Job,
    planner: Planner,
    log: Vec<String>,
    /// What the next attempt finds in the record.
    found_schedule: Option<String>,
}

fn at(second: u64) -> Now {
    Now { moment: Moment::from_nanos(second * 1_000_000_000), wall: Duration::from_secs(second - 180) }
}

fn record(next_due: u64, is_overdue: bool) -> Option<Record> {
    Some(Record {
        next_due: Duration::from_secs(next_due),
        is_overdue,
        schedule: None,
        died: None,
        attempt: None,
    })
}

fn busy() -> Outcome {
    Outcome::Busy("it runs".to_owned())
}

fn outage() -> Outcome {
    Outcome::Unavailable("no reply".to_owned())
}

impl Replica {
    fn new(schedule: &str, retry_failed: bool) -> Replica {
        let job = Job {
            line: 1,
            key: "k".to_owned(),
            schedule: tenure::internals::CronSchedule::parse(schedule).unwrap(),
            catch_up: Duration::from_secs(300),
            ttl: Duration::from_secs(30),
            retries: 0,
            retry_failed,
            change_tz: false,
            arguments: Vec::new(),
            variables: Default::default(),
        };
        let mut replica =
            Replica { job, planner: Planner::new(at(TWO - 10)), log: Vec::new(), found_schedule: None };
        assert_eq!(replica.attempt(TWO - 10, Outcome::Skipped, record(TWO, false)), TWO);
        replica
    }

    /// Records an attempt, and returns the time of the next one.
    fn attempt(&mut self, second: u64, outcome: Outcome, record: Option<Record>) -> u64 {
        let reading =
            ClockReading { time: Duration::from_secs(second), received_nanos: at(second).moment.as_nanos() };
        let clock = (!matches!(outcome, Outcome::Unavailable(_))).then_some(reading);
        self.log.extend(self.planner.record(
            &self.job,
            &Report { outcome, clock, record, found_schedule: self.found_schedule.take() },
            at(second),
        ));
        second + self.planner.delay(at(second)).as_secs()
    }

    /// Repeats the same attempt from two o'clock on, and returns the seconds after that at which it was made.
    fn repeat(
        &mut self,
        seconds: u64,
        outcome: fn() -> Outcome,
        record: impl Fn() -> Option<Record>,
    ) -> Vec<u64> {
        let mut times = Vec::new();
        let mut second = TWO;
        while second <= TWO + seconds {
            times.push(second - TWO);
            second = self.attempt(second, outcome(), record());
        }
        times
    }
}

#[test]
fn a_time_whose_run_has_ended_is_not_attempted_again() {
    for outcome in [Outcome::Succeeded, Outcome::Failed, Outcome::Skipped] {
        let mut replica = Replica::new("0 2 * * *", false);
        assert_eq!(replica.attempt(TWO, outcome, None), TWO + DAY);
        assert_eq!(replica.log, [""; 0]);
    }
}

#[test]
fn an_early_attempt_is_repeated_at_the_time() {
    assert_eq!(Replica::new("0 2 * * *", false).attempt(TWO - 1, Outcome::Skipped, record(TWO, false)), TWO);
}

#[test]
fn a_step_of_the_wall_clock_delays_no_attempt() {
    let planner = Replica::new("0 2 * * *", false).planner;
    assert!(planner.lateness(at(TWO - 1)).is_none());
    assert!(planner.lateness(Now { wall: Duration::ZERO, ..at(TWO) }).is_some());
    assert!(planner.lateness(Now { wall: at(TWO).wall, ..at(TWO - 5) }).is_some());
}

#[test]
fn a_run_elsewhere_is_watched_in_silence_until_the_catch_up_has_passed() {
    let mut replica = Replica::new("0 2 * * *", false);
    let times = replica.repeat(DAY - 1, busy, || record(TWO + DAY, false));
    assert!(
        times.starts_with(&[0, 1, 3, 7, 15, 31, 61]) && (300..=330).contains(times.last().unwrap()),
        "{times:?}"
    );
    assert_eq!(replica.log, [""; 0]);
}

#[test]
fn a_time_behind_an_earlier_run_is_reported_when_it_closes() {
    let mut replica = Replica::new("0 2 * * *", false);
    replica.repeat(DAY - 1, busy, || record(TWO, false));
    assert_eq!(
        replica.log,
        ["\"k\" has to wait: it runs", "\"k\" has no known run for 2027-01-01T02:00:00Z: it runs"]
    );
}

#[test]
fn an_outage_is_retried_until_the_end_and_each_lost_time_is_reported() {
    let mut replica = Replica::new("* * * * *", false);
    let times = replica.repeat(125, outage, || None);
    assert!(times.contains(&59) && times.windows(2).all(|pair| pair[1] - pair[0] <= 10), "{times:?}");
    let lost: Vec<_> =
        replica.log.iter().filter_map(|line| line.strip_prefix("\"k\" has no known run for ")).collect();
    assert_eq!(lost, ["2027-01-01T02:00:00Z: no reply", "2027-01-01T02:01:00Z: no reply"]);
}

#[test]
fn a_time_that_another_replica_served_during_an_outage_is_not_reported() {
    let mut replica = Replica::new("0 2 * * *", false);
    replica.attempt(TWO, outage(), None);
    replica.attempt(TWO + 400, Outcome::Skipped, record(TWO + DAY, false));
    assert_eq!(replica.log, ["\"k\" will be tried again: no reply"]);
}

#[test]
fn a_late_attempt_reports_an_overdue_job() {
    let mut replica = Replica::new("0 2 * * *", false);
    replica.attempt(TWO + 400, Outcome::Skipped, record(TWO, true));
    assert_eq!(replica.log, ["\"k\" is overdue: it has missed its times since 2027-01-01T02:00:00Z"]);
}

#[test]
fn failures_are_retried_with_a_backoff_within_the_catch_up() {
    let times = Replica::new("0 2 * * *", true).repeat(DAY - 1, || Outcome::Failed, || None);
    assert_eq!(times, [0, 1, 3, 7, 15, 31, 61, 91, 121, 151, 181, 211, 241, 271]);
}

#[test]
fn counted_retries_are_watched_once_per_ttl_beyond_the_catch_up() {
    let of_attempt =
        |attempt| record(TWO + DAY, false).map(|record| Record { attempt: Some(attempt), ..record });
    let mut replica = Replica::new("0 2 * * *", false);
    replica.job.retries = 1;
    let times = replica.repeat(3600, busy, || of_attempt(1));
    assert!(times.windows(2).all(|pair| pair[1] - pair[0] <= 30) && times.last() >= Some(&3570), "{times:?}");
    assert_eq!(replica.attempt(TWO + 3630, Outcome::Skipped, of_attempt(1)), TWO + 3660);
    assert_eq!(replica.attempt(TWO + 3660, Outcome::Skipped, of_attempt(2)), TWO + DAY);
}

#[test]
fn the_times_of_another_schedule_are_attempted_until_the_next_own_time() {
    let old = || Some("*/5 * * * * UTC".to_owned());
    let mut replica = Replica::new("0 2 * * *", false);
    let noon = TWO + 36_000;
    replica.found_schedule = old();
    assert_eq!(replica.attempt(noon - 60, Outcome::Skipped, record(TWO + DAY, false)), noon);
    assert_eq!(replica.attempt(noon, Outcome::Skipped, record(TWO + DAY, false)), noon + 300);
    // The old replica's run is still in progress.
    let running = record(noon + 300, false).map(|record| Record { schedule: old(), ..record });
    assert_eq!(replica.attempt(noon + 300, busy(), running), noon + 301);
    assert_eq!(replica.attempt(TWO + DAY, Outcome::Succeeded, None), TWO + 2 * DAY);
    assert_eq!(replica.log, [""; 0]);
}

#[test]
fn a_deployment_may_span_the_first_own_time() {
    let mut replica = Replica::new("0 2 * * *", false);
    replica.found_schedule = Some("*/5 * * * * UTC".to_owned());
    replica.attempt(TWO - 5, Outcome::Skipped, record(TWO, false));
    assert_eq!(replica.attempt(TWO, Outcome::Succeeded, None), TWO + 300);
    assert_eq!(replica.attempt(TWO + 3600, Outcome::Skipped, record(TWO + DAY, false)), TWO + DAY);
}
