//! The messages between `tenure` and its supervisor: one line of JSON each, over a socket pair.
//!
//! Both ends run the same executable, so the format is private and needs no versioning.

use std::time::Duration;

use rustix::process::Signal;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tenure::engine::Moment;

/// The first message. The supervisor does not start the command until it has received it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Start {
    pub(crate) setup: Setup,
    /// The names and values of the variables that are added to the command's environment.
    pub(crate) variables: Vec<(String, String)>,
}

/// How the command is supervised.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Setup {
    /// The time at which the lease expires.
    #[serde(with = "moment")]
    pub(crate) valid_until: Moment,
    /// The TTL of the lock.
    pub(crate) ttl: Duration,
    /// The time between SIGTERM and SIGKILL.
    pub(crate) grace: Duration,
    /// What the supervisor does when the lease is about to expire, even without an order from `tenure`.
    pub(crate) on_lost: OnLost,
    /// Whether the supervisor finishes as soon as the command exits, without waiting for its descendants.
    pub(crate) release_at_exit: bool,
    /// Whether a descendant that ignores SIGHUP may outlive the command, like one that has its own session.
    pub(crate) nohup_detaches: bool,
}

/// What happens to the command when the lock is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
pub(crate) enum OnLost {
    /// Send SIGTERM, and SIGKILL after the grace period.
    Terminate,
    /// Send SIGKILL immediately.
    Kill,
    /// Report the loss, and let the command continue without the lock.
    Ignore,
}

/// A message from `tenure` to the supervisor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Order {
    /// The lease was renewed, and is valid until this time.
    ValidUntil(#[serde(with = "moment")] Moment),
    /// Send this signal to the command's process group.
    Signal(#[serde(with = "signal")] Signal),
    /// Send SIGTERM to all processes now, and SIGKILL after the grace period.
    Terminate,
    /// Send SIGKILL to all processes.
    Kill,
}

/// A message from the supervisor to `tenure`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Report {
    /// The command has started, as the leader of this process group.
    Started(i32),
    /// The command could not be started, with this `errno`. No report follows.
    Failed(i32),
    /// The command was suspended by this signal.
    Suspended(i32),
    /// The last deadline that the supervisor received is about to pass, so it is stopping the command.
    Expiring,
    /// The command has exited with this `wait` status. Its descendants may still be running.
    Exited(i32),
    /// The descendants with these names are still running, long after the command has exited.
    Lingering(Vec<String>),
    /// These descendants have left the command's group. Without a subreaper, `tenure` might not find them by itself.
    Discovered(Vec<i32>),
    /// These descendants have detached, and continue without the lock.
    Detached { pids: Vec<i32>, names: Vec<String> },
    /// The grace period is over, and the processes with these names are killed.
    Killed(Vec<String>),
    /// No supervised process is left. This is the last report.
    Finished,
}

/// Encodes a message as one line, including the line ending.
pub(crate) fn encode(message: &impl Serialize) -> Vec<u8> {
    // Serialization fails only for maps whose keys are not strings, and no message has one.
    (serde_json::to_string(message).unwrap_or_default() + "\n").into_bytes()
}

pub(crate) fn decode<T: DeserializeOwned>(line: &[u8]) -> Option<T> {
    serde_json::from_slice(line).ok()
}

mod moment {
    use serde::{Deserialize, Deserializer, Serializer};
    use tenure::engine::Moment;

    pub(super) fn serialize<S: Serializer>(moment: &Moment, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u64(moment.as_nanos())
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Moment, D::Error> {
        u64::deserialize(from).map(Moment::from_nanos)
    }
}

mod signal {
    use rustix::process::Signal;
    use serde::{Deserialize, Deserializer, Serializer, de};

    pub(super) fn serialize<S: Serializer>(signal: &Signal, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_i32(signal.as_raw())
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Signal, D::Error> {
        Signal::from_named_raw(i32::deserialize(from)?).ok_or_else(|| de::Error::custom("unknown signal"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_survive_a_round_trip() {
        let setup = Setup {
            valid_until: Moment::from_nanos(u64::MAX),
            ttl: Duration::from_secs(30),
            grace: Duration::from_millis(1),
            on_lost: OnLost::Kill,
            release_at_exit: true,
            nohup_detaches: true,
        };
        let start = Start { setup, variables: vec![("TENURE_TOKENS".to_owned(), "1 a\n2 ä".to_owned())] };
        assert_eq!(decode(&encode(&start)), Some(start));
        for order in [
            Order::ValidUntil(Moment::from_nanos(7)),
            Order::Signal(Signal::USR1),
            Order::Terminate,
            Order::Kill,
        ] {
            assert_eq!(decode(&encode(&order)), Some(order));
        }
        for report in [
            Report::Started(1),
            Report::Failed(2),
            Report::Suspended(20),
            Report::Expiring,
            Report::Exited(256),
            Report::Lingering(vec!["tee (8)".to_owned()]),
            Report::Discovered(vec![7, 8]),
            Report::Detached { pids: vec![9], names: vec!["nginx (9)".to_owned()] },
            Report::Killed(vec!["sleep (7)".to_owned()]),
            Report::Finished,
        ] {
            assert_eq!(decode(&encode(&report)), Some(report));
        }
        assert_eq!(decode::<Setup>(br#"{"valid_until":1,"ttl":{"secs":2,"nanos":0}}"#), None);
        assert_eq!(decode::<Order>(br#"{"Signal":0}"#), None);
        assert_eq!(decode::<Report>(b""), None);
    }
}
