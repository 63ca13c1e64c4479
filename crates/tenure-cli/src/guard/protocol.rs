//! The messages between `tenure` and its guard: one line of text each, over a socket pair.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use rustix::process::Signal;
use tenure::Moment;

use crate::exit::{Exit, Failure};

/// How long a process may take to end after TERM, by default.
const GRACE: Duration = Duration::from_secs(2);

/// The grace that was asked for, or the default. It is at most a third of the term.
pub(crate) fn grace(asked: Option<Duration>, term: Duration) -> Result<Duration, Failure> {
    match asked.unwrap_or(GRACE.min(term / 3)) {
        grace if grace <= term / 3 => Ok(grace),
        grace => Err(Exit::Usage.because(format!(
            "--grace {grace:?} is longer than a third of the term, which is {term:?}; \
             say a shorter one, or a longer --ttl"
        ))),
    }
}

/// What the guard must know before it may start the command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Terms {
    /// Until when the lock is proved to be ours.
    pub(crate) valid_until: Moment,
    /// The term of the lock.
    pub(crate) term: Duration,
    /// How long the group may take to end after it was asked to.
    pub(crate) grace: Duration,
    /// What the guard does when validity ends, even without an order from `tenure`.
    pub(crate) on_lost: OnLost,
    /// Whether the lock ends with the command itself, and not with all that it has started.
    pub(crate) at_exit: bool,
}

/// What becomes of the command when the lock is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum OnLost {
    /// It is asked to end (TERM), and killed when the grace is over.
    Terminate,
    /// It is killed at once.
    Kill,
    /// It runs on, without the lock.
    Ignore,
}

/// A message from `tenure` to the guard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Order {
    /// The lock is ours until then.
    Valid(Moment),
    /// Send this signal to the group.
    Signal(Signal),
    /// End everything: TERM now, KILL after the grace.
    End,
    /// End everything at once.
    Kill,
}

/// A message from the guard to `tenure`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Report {
    /// The command runs, as the leader of this group.
    Started(i32),
    /// The command could not be started, with this `errno`.
    Failed(i32),
    /// The command was stopped by this signal.
    Stopped(i32),
    /// The validity that the guard knows of is about to end: the group is being ended.
    Late,
    /// The command has ended, with this `wait` status. Its descendants may still run.
    Ended(i32),
    /// These processes still run, long after the command has ended.
    Left(Vec<i32>),
    /// These processes have detached, and run on without the lock.
    Free(Vec<i32>),
    /// No guarded process is left. This is the last report.
    Gone,
}

impl fmt::Display for Terms {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [term, grace] = [self.term, self.grace].map(nanos);
        let on_lost = match self.on_lost {
            OnLost::Terminate => 0,
            OnLost::Kill => 1,
            OnLost::Ignore => 2,
        };
        let at_exit = u8::from(self.at_exit);
        write!(f, "terms {} {term} {grace} {on_lost} {at_exit}", self.valid_until.as_nanos())
    }
}

impl FromStr for Terms {
    type Err = ();

    fn from_str(line: &str) -> Result<Terms, ()> {
        let numbers: Vec<u64> = numbers(line.strip_prefix("terms ").ok_or(())?)?;
        let [valid_until, term, grace, on_lost, at_exit] = numbers[..] else { return Err(()) };
        Ok(Terms {
            valid_until: Moment::from_nanos(valid_until),
            term: Duration::from_nanos(term),
            grace: Duration::from_nanos(grace),
            on_lost: match on_lost {
                0 => OnLost::Terminate,
                1 => OnLost::Kill,
                2 => OnLost::Ignore,
                _ => return Err(()),
            },
            at_exit: at_exit == 1,
        })
    }
}

impl fmt::Display for Order {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Order::Valid(until) => write!(f, "valid {}", until.as_nanos()),
            Order::Signal(signal) => write!(f, "signal {}", signal.as_raw()),
            Order::End => f.write_str("end"),
            Order::Kill => f.write_str("kill"),
        }
    }
}

impl FromStr for Order {
    type Err = ();

    fn from_str(line: &str) -> Result<Order, ()> {
        let (word, rest) = line.split_once(' ').unwrap_or((line, ""));
        match word {
            "valid" => rest.parse().map(|nanos| Order::Valid(Moment::from_nanos(nanos))).map_err(|_| ()),
            "signal" => rest.parse().ok().and_then(Signal::from_named_raw).map(Order::Signal).ok_or(()),
            "end" => Ok(Order::End),
            "kill" => Ok(Order::Kill),
            _ => Err(()),
        }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Report::Started(group) => write!(f, "started {group}"),
            Report::Failed(errno) => write!(f, "failed {errno}"),
            Report::Stopped(signal) => write!(f, "stopped {signal}"),
            Report::Late => f.write_str("late"),
            Report::Ended(status) => write!(f, "ended {status}"),
            Report::Left(pids) => write!(f, "left {}", joined(pids)),
            Report::Free(pids) => write!(f, "free {}", joined(pids)),
            Report::Gone => f.write_str("gone"),
        }
    }
}

impl FromStr for Report {
    type Err = ();

    fn from_str(line: &str) -> Result<Report, ()> {
        let (word, rest) = line.split_once(' ').unwrap_or((line, ""));
        let number = rest.parse().map_err(|_| ());
        match word {
            "started" => number.map(Report::Started),
            "failed" => number.map(Report::Failed),
            "stopped" => number.map(Report::Stopped),
            "late" => Ok(Report::Late),
            "ended" => number.map(Report::Ended),
            "left" => numbers(rest).map(Report::Left),
            "free" => numbers(rest).map(Report::Free),
            "gone" => Ok(Report::Gone),
            _ => Err(()),
        }
    }
}

fn joined(pids: &[i32]) -> String {
    pids.iter().map(i32::to_string).collect::<Vec<_>>().join(" ")
}

fn numbers<T: FromStr>(text: &str) -> Result<Vec<T>, ()> {
    text.split(' ').map(|word| word.parse().map_err(|_| ())).collect()
}

fn nanos(span: Duration) -> u64 {
    u64::try_from(span.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_written_is_read() {
        let terms = Terms {
            valid_until: Moment::from_nanos(u64::MAX),
            term: Duration::from_secs(30),
            grace: Duration::from_millis(1),
            on_lost: OnLost::Kill,
            at_exit: true,
        };
        assert_eq!(terms.to_string().parse(), Ok(terms));
        for order in
            [Order::Valid(Moment::from_nanos(7)), Order::Signal(Signal::USR1), Order::End, Order::Kill]
        {
            assert_eq!(order.to_string().parse(), Ok(order));
        }
        for report in [
            Report::Started(1),
            Report::Failed(2),
            Report::Stopped(20),
            Report::Late,
            Report::Ended(256),
            Report::Left(vec![7]),
            Report::Free(vec![7, 8]),
            Report::Gone,
        ] {
            assert_eq!(report.to_string().parse(), Ok(report));
        }
        assert_eq!("terms 1 2".parse::<Terms>(), Err(()));
        assert_eq!("signal 0".parse::<Order>(), Err(()));
        assert_eq!("".parse::<Report>(), Err(()));
    }
}
