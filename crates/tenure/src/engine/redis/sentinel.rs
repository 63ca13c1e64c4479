//! Finds the primary through Redis Sentinel, and notices when it is replaced.
//!
//! Every new socket queries all Sentinels. The highest configuration epoch wins, because a partitioned Sentinel may
//! still report a replaced server. The client also stays subscribed to each Sentinel, so that it leaves a replaced
//! primary even if that server still replies. An operator who points the Sentinels at another server resets the
//! epoch, so the client also leaves a primary when a majority reports a different address.
//!
//! One task on the renewal runtime listens to all Sentinels. It unlocks its table of answers before it locks the
//! [`ConnectionGroup`]. It holds only a weak reference to the group, and exits after the group is dropped.

use std::error::Error as _;
use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::{TryFutureExt as _, join_all};
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::timeout;

use super::connection::ConnectionGroup;
use super::handshake::{Dialog, NotResp, check_permitted};
use super::options::Options;
use super::resp::{Value, command};
use super::server_error::is_unknown_command;
use crate::base::background::log_off_renewal_thread;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::unpoisoned::Mutex;
use crate::base::url::parse::Url;
use crate::engine_common::credentials::{Credentials, Source};
use crate::engine_common::host_errors::HostErrors;
use crate::engine_common::login::while_answered;

/// The interval at which a quiet Sentinel is polled, because a notification can be lost with its socket.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Host and port.
pub(super) type Address = (String, u16);

/// The Sentinels of a URL, and their name for the primary.
pub(super) struct Sentinels {
    pub(super) addresses: Vec<Address>,
    pub(super) master: String,
    /// The Sentinels' own credentials, which are separate from those of the data servers.
    user: Option<String>,
    password: Option<String>,
}

/// The primary, as a Sentinel reports it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Primary {
    pub(super) host: String,
    pub(super) port: u16,
    /// The epoch of the configuration that names it.
    pub(super) epoch: u64,
}

impl Primary {
    fn has_address_of(&self, other: &Primary) -> bool {
        self.host == other.host && self.port == other.port
    }
}

/// The latest answer of each Sentinel. It is `None` while that Sentinel is unreachable or reports no primary.
type Answers = Mutex<Vec<Option<Primary>>>;

/// The source of an error about a server that is not a Sentinel.
#[derive(Debug)]
struct NotASentinel;

impl fmt::Display for NotASentinel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the server does not support the SENTINEL command")
    }
}

impl std::error::Error for NotASentinel {}

fn is_caused_by<T: std::error::Error + 'static>(error: &Error) -> bool {
    error.source().is_some_and(|source| source.is::<T>())
}

fn no_reply(timeout: Duration) -> Error {
    Error::new(ErrorKind::Unavailable, format!("the Sentinel did not reply within {timeout:?}"))
}

/// Counts the answers that have the address of `primary`.
fn votes(named: &[Primary], primary: &Primary) -> usize {
    named.iter().filter(|other| other.has_address_of(primary)).count()
}

/// Returns the answer to follow: the one with the highest epoch, and among those the most frequent.
fn newest(named: &[Primary]) -> Option<&Primary> {
    named.iter().max_by_key(|primary| (primary.epoch, votes(named, primary)))
}

impl Sentinels {
    pub(super) fn of(url: &Url) -> Result<Arc<Sentinels>> {
        let parameter = |name| url.parameter(name).map(str::to_owned);
        let user = parameter("sentinel_user");
        let password = parameter("sentinel_password");
        let Some(master) = parameter("master").filter(|master| !master.is_empty()) else {
            let what = "the URL must name the primary that the Sentinels monitor";
            return Err(Error::new(ErrorKind::Invalid, what).advice("add master=NAME"));
        };
        if user.is_some() && password.is_none() {
            let what = "the URL names a Sentinel user without a password";
            return Err(Error::new(ErrorKind::Invalid, what).advice("add sentinel_password=…"));
        }
        Ok(Arc::new(Sentinels { addresses: url.servers(26379)?, master, user, password }))
    }

    pub(super) fn login(&self) -> Option<Credentials> {
        self.password.clone().map(|password| Credentials { user: self.user.clone(), password })
    }

    /// Returns the options for connecting to each Sentinel.
    fn options_for_each(&self, options: &Options) -> Vec<Options> {
        let for_address = |(host, port): &Address| Options {
            host: host.clone(),
            port: *port,
            sentinels: None,
            credentials: Source::Fixed(self.login()),
            ..options.clone()
        };
        self.addresses.iter().map(for_address).collect()
    }

    /// Returns the answer to follow, if a majority of all Sentinels reports its address.
    fn agreed<'a>(&self, named: &'a [Primary]) -> Option<&'a Primary> {
        newest(named).filter(|primary| votes(named, primary) > self.addresses.len() / 2)
    }

    /// Whether a client that is connected to `current` must leave it.
    ///
    /// A majority counts only if a new connection would follow it too. Sentinels that have not yet learned of a
    /// failover must not send a client back to the old primary.
    fn is_replaced(&self, current: &Primary, named: &[Primary]) -> bool {
        named.iter().any(|primary| primary.epoch > current.epoch)
            || self.agreed(named).is_some_and(|primary| !primary.has_address_of(current))
    }

    /// Queries all Sentinels until a majority agrees or all have answered. Each step must be answered within
    /// `step_timeout`. Once a Sentinel has named a primary, the others get half of that time, because one may be down.
    pub(super) async fn primary(&self, options: &Options, step_timeout: Duration) -> Result<Primary> {
        let sentinels = self.options_for_each(options);
        let query = |position: usize| {
            let asking = self.connect_and_query(&sentinels[position], step_timeout);
            asking.map_err(move |error| (position, error))
        };
        let mut queries: FuturesUnordered<_> = (0..sentinels.len()).map(query).collect();
        let mut named = Vec::new();
        let mut errors = Vec::new();
        let mut host_errors = HostErrors::default();
        while named.is_empty()
            && let Some(answer) = queries.next().await
        {
            match answer {
                Ok(primary) => named.push(primary),
                Err((position, error)) => {
                    host_errors.insert(position, &sentinels[position].address(), &error);
                    errors.push(error);
                }
            }
        }
        let others = async {
            while self.agreed(&named).is_none()
                && let Some(answer) = queries.next().await
            {
                named.extend(answer.ok());
            }
        };
        // Without a majority, the answers so far decide.
        let _ = timeout(step_timeout / 2, others).await;
        newest(&named).cloned().ok_or_else(|| self.no_primary(&errors, &host_errors))
    }

    fn no_primary(&self, errors: &[Error], host_errors: &HostErrors) -> Error {
        let is_temporary = |error: &&Error| error.kind() == ErrorKind::Unavailable;
        let kind = match errors.iter().find(is_temporary).or(errors.first()) {
            Some(error) => error.kind(),
            None => ErrorKind::Unavailable,
        };
        let describe = |decisive| {
            host_errors
                .describe(decisive)
                .prefixed(&format!("no Sentinel reports the primary \"{}\": ", self.master))
        };
        if let Some(untrusted) =
            errors.first().filter(|first| first.is_server_untrusted() && first.kind() == kind)
        {
            return describe(untrusted.clone());
        }
        describe(Error::new(kind, "none has answered")).advice(match kind {
            ErrorKind::Invalid if errors.iter().any(is_caused_by::<NotResp>) => {
                "check the hosts and ports, and whether the Sentinels use TLS"
            }
            ErrorKind::Invalid if errors.iter().any(is_caused_by::<NotASentinel>) => {
                "use the Sentinels' ports, or connect with redis://"
            }
            ErrorKind::Invalid => "set master=NAME to the name that the Sentinels use",
            ErrorKind::Denied => "set sentinel_user and sentinel_password in the URL",
            _ => "check the hosts, and that the Sentinels are running",
        })
    }

    async fn connect_and_query(&self, sentinel: &Options, step_timeout: Duration) -> Result<Primary> {
        let asking = async { self.query(&mut Dialog::open(sentinel).await?).await };
        while_answered(step_timeout, asking, || no_reply(step_timeout)).await
    }

    /// Asks one Sentinel for the primary. The epoch is read first, because an address that is newer than its epoch is
    /// harmless.
    async fn query(&self, dialog: &mut Dialog<'_>) -> Result<Primary> {
        let details =
            match dialog.request(&command(&[b"SENTINEL", b"MASTER", self.master.as_bytes()])).await? {
                Value::Error(text) if text.contains("No such master") => {
                    return self.unknown_primary(dialog).await;
                }
                Value::Error(text) if is_unknown_command(&text) => {
                    return Err(Error::new(ErrorKind::Invalid, "the server is not a Sentinel")
                        .source_error(NotASentinel));
                }
                answer => check_permitted(&dialog.options.prefix, answer, "SENTINEL")?,
            };
        let epoch = details.get(b"config-epoch").and_then(|epoch| epoch.parse().ok());
        let address = command(&[b"SENTINEL", b"GET-MASTER-ADDR-BY-NAME", self.master.as_bytes()]);
        let address = dialog.request_permitted("SENTINEL", &address).await?;
        if let (Some(epoch), Ok([host @ Value::Text(_), port])) = (epoch, address.list())
            && let Some(port) = port.parse()
        {
            return Ok(Primary { host: host.lossy(), port, epoch });
        }
        Err(Error::new(ErrorKind::Unavailable, "the Sentinel reports no primary"))
    }

    /// Fails with an error that lists the primaries that this Sentinel monitors.
    async fn unknown_primary(&self, dialog: &mut Dialog<'_>) -> Result<Primary> {
        let known = match dialog.request(&command(&[b"SENTINEL", b"MASTERS"])).await? {
            Value::List(all) => all.iter().filter_map(|details| details.get(b"name")).collect(),
            _ => Vec::new(),
        };
        let what = match &known[..] {
            [] => "it monitors no primary".to_owned(),
            known => format!("it monitors \"{}\"", known.join("\", \"")),
        };
        Err(Error::new(ErrorKind::Invalid, what))
    }

    /// Listens to all Sentinels until the client's connection group is dropped.
    pub(super) async fn follow(self: Arc<Self>, options: Options, group: Weak<ConnectionGroup>) {
        let answers = Mutex::new(vec![None; self.addresses.len()]);
        let sentinels = self.options_for_each(&options);
        let listen = |(index, sentinel)| self.listen(index, sentinel, &answers, &group);
        join_all(sentinels.iter().enumerate().map(listen)).await;
    }

    async fn listen(
        &self,
        index: usize,
        sentinel: &Options,
        answers: &Answers,
        group: &Weak<ConnectionGroup>,
    ) {
        let record = |answer: Option<Primary>| {
            let mut answers = answers.lock();
            answers[index] = answer;
            answers.iter().flatten().cloned().collect::<Vec<_>>()
        };
        while group.strong_count() > 0 {
            if let Err(error) = self.poll_sentinel(sentinel, group, &record).await {
                log_off_renewal_thread(move || {
                    tracing::debug!(%error, "listening to a Sentinel failed");
                });
            }
            record(None);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Polls one Sentinel until an error occurs or the group is dropped. `record` stores the Sentinel's answer, and
    /// returns the latest answers of all Sentinels.
    async fn poll_sentinel(
        &self,
        sentinel: &Options,
        group: &Weak<ConnectionGroup>,
        record: &(impl Fn(Option<Primary>) -> Vec<Primary> + Sync),
    ) -> Result<()> {
        let step_timeout = sentinel.connect_timeout;
        let no_reply = || no_reply(step_timeout).prefixed(&format!("{}: ", sentinel.address()));
        let subscribing = async {
            let mut dialog = Dialog::open(sentinel).await?;
            dialog.subscribe(b"+switch-master").await?;
            Ok(dialog)
        };
        let mut dialog = while_answered(step_timeout, subscribing, no_reply).await?;
        loop {
            let primary = while_answered(step_timeout, self.query(&mut dialog), no_reply).await?;
            let Some(group) = group.upgrade() else { return Ok(()) };
            let named = record(Some(primary));
            group.leave_primary_if(|current| self.is_replaced(current, &named));
            drop(group);
            // A notification may concern another primary, so it only triggers the next query.
            if dialog.early_pushes.drain(..).next().is_none()
                && let Ok(received) = timeout(POLL_INTERVAL, dialog.receive()).await
            {
                received?;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_primary_is_replaced_by_a_newer_epoch_or_by_a_majority_that_is_not_behind() {
        let sentinels = Options::from_url("redis+sentinel://a,b,c?master=main").unwrap().sentinels.unwrap();
        let named = |port, epoch| Primary { host: "server".to_owned(), port, epoch };
        let current = named(1, 5);
        for (answers, is_replaced) in [
            (vec![named(2, 6)], true),
            (vec![named(2, 0), named(2, 0)], true),
            (vec![named(2, 5), named(2, 5), named(1, 5)], true),
            // Two Sentinels have not yet learned of the last failover.
            (vec![named(2, 4), named(2, 4), named(1, 5)], false),
            (vec![named(2, 0)], false),
            (vec![named(2, 0), named(3, 0)], false),
            (vec![named(1, 0), named(1, 0), named(1, 0)], false),
        ] {
            assert_eq!(sentinels.is_replaced(&current, &answers), is_replaced, "{answers:?}");
        }
    }
}
