//! A Redis server as a Redlock voter: the encoding of its requests and the meaning of its replies.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::{join, join_all};
use tokio::sync::watch;

use super::answers::no_majority;
use super::ballots::Ballots;
use super::protocol::{
    AHEAD, Bid, Held, Listener, REMEMBERED, Release, Removal, Silence, Vote, Voter, Votes, silence,
};
use super::subscriber::Subscriber;
use crate::base::background::Background;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Key;
use crate::base::time::{Moment, millis};
use crate::contract::{Holder, Page};
use crate::engine::redis::connection::ConnectionGroup;
use crate::engine::redis::connection::{Connection, Request};
use crate::engine::redis::handshake::check_probe;
use crate::engine::redis::identity::Check;
use crate::engine::redis::lock::names::{self, Names};
use crate::engine::redis::lock::replies::{self, not_a_lock, parse_millis};
use crate::engine::redis::lock::requests::{self, micros};
use crate::engine::redis::lock::scripts::{
    VOTE, VOTE_FORGOT, VOTE_LIST, VOTE_LOOK, VOTE_RELEASE, VOTE_RENEW, VOTE_RESERVE,
};
use crate::engine::redis::lock::value::{self, describe, holder_of};
use crate::engine::redis::options::{Deployment, Options};
use crate::engine::redis::resp::{Encoder, Value, command, decimal, field};
use crate::engine::redis::server_error::unexpected;
use crate::engine_common::events::EventSender;
use crate::engine_common::host_errors::HostErrors;
use crate::engine_common::renewal_check::RenewalCheck;
use crate::engine_common::renewal_connections::RenewalConnections;

/// The maximum number of renewals in one script call. The server does nothing else while the script runs.
const MAX_RENEWALS_PER_REQUEST: usize = 256;

pub(super) struct Server {
    address: String,
    prefix: String,
    reservation_prefix: String,
    /// `<pid>@<host>`, which is stored in the value of each lock.
    process: String,
    /// How long the server does not vote after it has lost its data.
    silence: Duration,
    commands: Connection,
    /// Dedicated connections, so that a stalled bid cannot delay renewals.
    renewals: RenewalConnections<Connection>,
    subscriber: Subscriber,
    renewal_check: RenewalCheck,
    /// See [`Voter::voting_since`]. It only grows, and is raised before a reply is returned.
    voting_since: AtomicU64,
    background: Background,
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.address)
    }
}

impl Server {
    fn new(options: Options, silence: Duration, background: &Background) -> Server {
        let options = Options { deployment: Deployment::Redlock { silence, ahead: AHEAD }, ..options };
        let group = Arc::new(ConnectionGroup::new(EventSender::default(), background));
        Server {
            address: options.address(),
            prefix: options.prefix.clone(),
            reservation_prefix: names::reservation_prefix(&options.prefix),
            process: crate::base::process::plain_label(),
            silence,
            renewal_check: RenewalCheck::default(),
            voting_since: AtomicU64::new(0),
            background: background.clone(),
            subscriber: Subscriber::new(options.clone(), background),
            renewals: Connection::for_renewals(&options, &group, background),
            commands: Connection::new(options, &group, background.requests()),
        }
    }

    /// Connects to all servers, of which a majority must succeed. Returns them with the first reading of their clocks.
    pub(super) async fn connect_all(
        servers: Vec<Options>,
        max_ttl: Duration,
        background: &Background,
    ) -> Result<(Vec<Arc<dyn Voter>>, Ballots)> {
        let timeout = servers.iter().map(|server| server.timeout).max().unwrap_or_default();
        let new = |options| Server::new(options, silence(max_ttl), background);
        let servers: Vec<Server> = servers.into_iter().map(new).collect();
        let connected = &watch::Sender::new(0);
        let majority = servers.len() / 2 + 1;
        // A slow minority must not delay every client for the whole of its logins.
        let overdue = move || async move {
            let _ = connected.subscribe().wait_for(|count| *count >= majority).await;
            background.sleep_until(background.now() + timeout).await;
        };
        let connecting = servers.iter().map(|server| async move {
            let commands = connect_unless(overdue(), &server.commands);
            let (run_id, _) = join(commands, connect_unless(overdue(), &server.renewals.main)).await;
            let at = background.now();
            if run_id.is_ok() {
                connected.send_modify(|count| *count += 1);
                // A failure is reported by the first acquire, because inspection needs no renewals.
                let _ = join(server.check_hint_permissions(), server.check_renewals()).await;
            }
            (server, run_id, at)
        });
        let mut answered = Vec::new();
        let mut clocks = Vec::new();
        let mut errors = HostErrors::default();
        let ballots = Ballots::new(servers.len());
        for (voter, (server, run_id, at)) in join_all(connecting).await.into_iter().enumerate() {
            match run_id {
                Ok(run_id) => {
                    // A voter's handshake returns its clock in place of a counter.
                    let clock = server.commands.minimum();
                    answered.push((run_id, &server.address));
                    clocks.push(clock);
                    ballots.observe(voter, clock, at, at);
                }
                // Any other kind of error is permanent, and indicates a wrong configuration.
                Err(error) if error.kind() != ErrorKind::Unavailable => return Err(error),
                Err(error) => errors.insert(voter, &server.address, &error),
            }
        }
        if let (Some(first), Some(last)) = (clocks.iter().min(), clocks.iter().max())
            && last - first > micros(AHEAD) / 2
        {
            // All clocks were read at about the same time.
            let apart = Duration::from_micros(last - first);
            tracing::warn!(
                ?apart,
                "the clocks of the servers disagree: a server whose clock is too far off cannot vote"
            );
        }
        answered.sort_unstable();
        if let Some([(_, one), (_, other)]) =
            answered.array_windows().find(|[(one, _), (other, _)]| one == other)
        {
            let what = format!("{one} and {other} are the same server: it would vote twice");
            return Err(Error::new(ErrorKind::Invalid, what).advice("use independent servers"));
        }
        if answered.len() <= servers.len() / 2 {
            let causes = errors.describe(Error::new(ErrorKind::Unavailable, "the URL names no server"));
            return Err(no_majority(answered.len(), None).because_of(&causes));
        }
        Ok((servers.into_iter().map(|server| Arc::new(server) as Arc<dyn Voter>).collect(), ballots))
    }

    /// Finds out whether the user may use hints. If the server cannot tell, its first rejection decides.
    async fn check_hint_permissions(&self) {
        let source = include_bytes!("../lua/redlock/may_hint.lua");
        let request = Request::command(&[b"EVAL", source, b"0", &self.subscriber.channel("")]);
        if matches!(self.commands.request(request).await, Ok(Value::Int(0))) {
            self.subscriber.forbid("the user lacks a permission");
        }
    }

    /// Fails unless the user may renew locks on this server.
    async fn check_renewals(&self) -> Result<()> {
        let probe = || async {
            let source = include_bytes!("../lua/redlock/probe.lua");
            let request = Request::command(&[b"EVAL", source, b"1", &names::unused(&self.prefix)]);
            check_probe(&self.prefix, self.commands.request(request).await?)
        };
        self.renewal_check.require(probe).await
    }

    fn names<'a>(&'a self, key: &'a Key) -> Result<Names<'a>> {
        Names::new(&self.prefix, key)
    }

    async fn bid_batch(&self, bids: &[Bid]) -> Result<Votes> {
        let mut out = Encoder::with_capacity(bids.iter().map(|bid| 384 + bid.value.len() * 2).sum());
        VOTE.call(&mut out, bids.len() * 2 + 1, bids.len() * 3 + 4).word(&names::voter(&self.prefix));
        for bid in bids {
            let names = self.names(&bid.key)?;
            out.parts(&names.lock()).parts(&names.ballot());
        }
        out.number(micros(AHEAD)).number(millis(REMEMBERED)).number(micros(self.silence));
        let mut value = Vec::new();
        for bid in bids {
            out.number(bid.ballot).number(if bid.again { 0 } else { millis(bid.ttl) });
            encode_value(bid, &self.process, &mut value);
            out.word(&value);
        }
        out.word(self.commands.lock().run_id().as_bytes());
        let request = Request { check: Check::Required, ..Request::script(&VOTE, out) };
        let reply = self.commands.request(request).await?;
        let (clock, voting_time, answers) = match reply.list()? {
            [clock, voting_time, answers @ ..] if answers.len() == bids.len() => {
                (clock, voting_time, answers)
            }
            other => return Err(unexpected(other)),
        };
        self.record_voting_time(voting_time);
        let says = answers.iter().map(|answer| self.parse_vote(answer)).collect::<Result<_>>()?;
        Ok(Votes { clock: clock.count().unwrap_or(0), says })
    }

    /// Records for how long the server had been out of quarantine when it replied. The time is negative during a
    /// quarantine. Both the reply's delay and the drift allowance can only date the end too late, which is safe.
    fn record_voting_time(&self, micros: &Value) {
        let Some(elapsed) = micros.count().map(Duration::from_micros) else { return };
        let ended_by = self.background.now() - (elapsed - elapsed / 50);
        self.voting_since.fetch_max(ended_by.as_nanos(), Ordering::AcqRel);
    }

    /// Whether a string key is a Tenure lock. Each key has its own call, because the user may not be permitted to
    /// read all of them.
    async fn is_lock(&self, key: &Key) -> Result<bool> {
        let Ok(names) = self.names(key) else { return Ok(false) };
        let mut out = Encoder::default();
        VOTE_LIST.call(&mut out, 1, 0).parts(&names.lock());
        match self.commands.request(Request::script(&VOTE_LIST, out)).await? {
            Value::Error(text) if text.starts_with("NOPERM") => Ok(false),
            reply => Ok(reply.accepted()?.text().is_some_and(value::is_ours)),
        }
    }

    fn parse_vote(&self, answer: &Value) -> Result<Vote> {
        let unknown = || unexpected(std::slice::from_ref(answer));
        let (tag, rest) = match answer {
            Value::Int(1) => return Ok(Vote::Yes),
            Value::List(items) => items.split_first().ok_or_else(unknown)?,
            _ => return Err(unknown()),
        };
        Ok(match (tag.text().unwrap_or_default(), rest) {
            (b"held", [remaining, holder]) => {
                Vote::Held { remaining: parse_millis(remaining), holder: holder.text().and_then(describe) }
            }
            (b"old", [last]) => Vote::Old { last: last.count().unwrap_or(0) },
            (b"far", []) => Vote::Far,
            (b"silent", [remaining]) => Vote::Silent { remaining: parse_millis(remaining) },
            (b"no lock", [kind]) => {
                Vote::Refused(not_a_lock(kind).prefixed(&format!("on {} ", self.address)))
            }
            _ => return Err(unknown()),
        })
    }

    async fn renew_on(&self, connection: &Connection, holds: &[Held]) -> Result<Vec<Option<Duration>>> {
        let mut batches = Vec::new();
        for batch_holds in holds.chunks(MAX_RENEWALS_PER_REQUEST) {
            let mut out = Encoder::with_capacity(batch_holds.len() * 160);
            VOTE_RENEW
                .call(&mut out, batch_holds.len() + 1, batch_holds.len() * 3)
                .word(&names::voter(&self.prefix));
            for held in batch_holds {
                out.parts(&self.names(&held.key)?.lock());
            }
            for held in batch_holds {
                out.word(&value::owner_prefix(held.owner));
                out.number(held.ballot.unwrap_or(0)).number(millis(held.ttl));
            }
            batches.push(connection.request(Request::script(&VOTE_RENEW, out).into_renewal()));
        }
        let mut found = Vec::with_capacity(holds.len());
        for batch in join_all(batches).await {
            let batch = batch?;
            let [voting_time, replies @ ..] = batch.list()? else { continue };
            self.record_voting_time(voting_time);
            for reply in replies {
                let remaining = parse_millis(reply);
                found.push(if remaining.is_zero() { None } else { Some(remaining) });
            }
        }
        if self.renewals.is_spare(connection) {
            self.commands.check_socket();
        }
        Ok(found)
    }

    async fn release_batch(&self, releases: &[Release]) -> Result<Vec<Option<Removal>>> {
        let mut out = Encoder::with_capacity(64 + releases.len() * 320);
        VOTE_RELEASE
            .call(&mut out, releases.len() * 2 + 1, releases.len() * 3 + 4)
            .word(&names::voter(&self.prefix));
        for Release { held, .. } in releases {
            let names = self.names(&held.key)?;
            out.parts(&names.lock()).parts(&names.ballot());
        }
        out.number(micros(AHEAD)).number(millis(REMEMBERED));
        for Release { held, last } in releases {
            out.word(&value::owner_prefix(held.owner)).number(held.ballot.unwrap_or(0)).number(*last);
        }
        out.word(self.reservation_prefix.as_bytes());
        let has_final_release = releases.iter().any(|release| release.held.ballot.is_none());
        let announces = has_final_release && self.subscriber.is_permitted();
        out.word(if announces { self.subscriber.channel_prefix() } else { b"" });
        let reply = self.commands.request(Request::script(&VOTE_RELEASE, out)).await?;
        let items = reply.list()?;
        let Some((removals, rest)) = items.split_at_checked(releases.len()) else {
            return Err(unexpected(items));
        };
        if let [rejection] = rest {
            self.subscriber.forbid(&rejection.lossy());
        }
        Ok(removals.iter().map(|removal| Some(parse_removal(removal))).collect())
    }
}

/// Opens the first socket of a connection. If `overdue` resolves first, a later request opens it.
async fn connect_unless(overdue: impl Future<Output = ()>, connection: &Connection) -> Result<String> {
    tokio::select! {
        biased;
        run_id = connection.connect() => run_id,
        () = overdue => {
            connection.start(None);
            Err(Error::new(ErrorKind::Unavailable, "the server is much slower than the others"))
        }
    }
}

fn parse_removal(reply: &Value) -> Removal {
    match reply {
        Value::List(items) if items.len() == 3 => {
            let waiters = items[1].count().and_then(|count| count.try_into().ok()).unwrap_or(0);
            let reserved = Duration::from_micros(items[2].count().unwrap_or(0));
            Removal { existed: items[0] == Value::Int(1), waiters, reserved }
        }
        existed => Removal::new(*existed == Value::Int(1), 0),
    }
}

/// Returns how long a server has run without losing data, according to `INFO`. Returns `None` if the server has run a
/// command that removes data or that resets the command statistics.
fn lossless_uptime(info: &str) -> Option<Duration> {
    const DESTRUCTIVE_COMMANDS: [&str; 9] = [
        "flushall",
        "flushdb",
        "swapdb",
        "debug",
        "replicaof",
        "slaveof",
        "failover",
        // Up to Redis 6.2, all CONFIG subcommands are counted together.
        "config",
        "config|resetstat",
    ];
    let command_of = |line: &str| Some(line.strip_prefix("cmdstat_")?.split_once(':')?.0.to_owned());
    let used: Vec<String> = info.lines().filter_map(command_of).collect();
    let has_lost_nothing = !used.is_empty()
        && !used.iter().any(|command| DESTRUCTIVE_COMMANDS.contains(&&**command))
        && field(info, "evicted_keys") == Some("0")
        && field(info, "role") == Some("master");
    // The start time and the current time are both rounded to seconds, so the uptime may be one second too high.
    let uptime = field(info, "uptime_in_seconds")?.parse::<u64>().ok()?.saturating_sub(1);
    has_lost_nothing.then_some(Duration::from_secs(uptime))
}

/// Whether a batch may have been rejected because of a single member. Such a batch changed nothing, so its members
/// can be sent individually.
fn is_caused_by_one_member(error: &Error) -> bool {
    error.kind() != ErrorKind::Unavailable && !error.may_have_taken_effect()
}

/// Replaces the content of `out` with the value of a lock, which ends with its ballot:
/// `t1:<32 hex>:<pid>@<host>:<unix ms>:<base64 value>:<ballot>`.
fn encode_value(bid: &Bid, process: &str, out: &mut Vec<u8>) {
    out.clear();
    value::encode_parts(bid.owner, process, bid.since_unix_ms, &bid.value, |parts| {
        for part in parts {
            out.extend_from_slice(part);
        }
    });
    if bid.value.is_empty() {
        out.push(b':');
    }
    out.push(b':');
    out.extend_from_slice(decimal(bid.ballot, &mut [0; 20]));
}

fn decode_value(value: &[u8], remaining: Duration) -> Holder {
    let end = value.iter().rposition(|byte| *byte == b':').unwrap_or(value.len());
    let ballot = value.get(end + 1..).and_then(|ballot| std::str::from_utf8(ballot).ok()?.parse().ok());
    let holder = holder_of(&value[..end], remaining);
    Holder { raw: holder.owner.and(ballot), ..holder }
}

#[async_trait]
impl Voter for Server {
    async fn bid(&self, bids: &[Bid]) -> Result<Votes> {
        self.check_renewals().await?;
        self.commands.require_no_eviction().await?;
        let batch_error = match self.bid_batch(bids).await {
            Err(error) if bids.len() > 1 && is_caused_by_one_member(&error) => error,
            votes => return votes,
        };
        let singly = bids.iter().map(|bid| self.bid_batch(std::slice::from_ref(bid)));
        let mut clock = None;
        let mut says = Vec::with_capacity(bids.len());
        for votes in join_all(singly).await {
            match votes {
                Ok(votes) => {
                    clock = Some(votes.clock);
                    says.extend(votes.says);
                }
                Err(error) => says.push(Vote::Refused(error)),
            }
        }
        clock.map(|clock| Votes { clock, says }).ok_or(batch_error)
    }

    async fn renew(&self, holds: &[Held]) -> Result<Vec<Option<Duration>>> {
        let found = self.renewals.send(|connection| self.renew_on(connection, holds)).await?;
        // A silent voter does not return one reply per lock.
        if found.len() != holds.len() {
            let what = format!("{} is not voting yet, because it may have lost locks", self.address);
            return Err(Error::new(ErrorKind::Unavailable, what));
        }
        Ok(found)
    }

    async fn release(&self, releases: &[Release]) -> Result<Vec<Option<bool>>> {
        let removals = self.release_and_announce(releases).await?;
        Ok(removals.into_iter().map(|removal| Some(removal?.existed)).collect())
    }

    async fn release_and_announce(&self, releases: &[Release]) -> Result<Vec<Option<Removal>>> {
        match self.release_batch(releases).await {
            Err(error) if releases.len() > 1 && is_caused_by_one_member(&error) => {}
            found => return found,
        }
        let singly = releases.iter().map(|one| self.release_batch(std::slice::from_ref(one)));
        let found = join_all(singly).await;
        Ok(found.into_iter().map(|found| found.ok()?.pop()?).collect())
    }

    fn announces(&self) -> bool {
        self.subscriber.is_permitted()
    }

    fn subscribe(&self, key: &Key, listener: Listener) {
        self.subscriber.subscribe(key, listener);
    }

    fn unsubscribe(&self, key: &Key) {
        self.subscriber.unsubscribe(key);
    }

    async fn reserve(&self, key: &Key, period: Duration, ttl: Duration) -> Result<()> {
        let name = [self.reservation_prefix.as_str(), &self.prefix, key.as_str()].concat();
        let mut out = Encoder::default();
        VOTE_RESERVE.call(&mut out, 1, 2).word(name.as_bytes()).number(micros(period)).number(millis(ttl));
        self.commands.request(Request::script(&VOTE_RESERVE, out)).await?.accepted().map(drop)
    }

    fn voting_since(&self) -> Moment {
        Moment::from_nanos(self.voting_since.load(Ordering::Acquire))
    }

    async fn silent(&self) -> Result<Option<Silence>> {
        let mut commands = command(&[b"GET", &names::voter(&self.prefix)]);
        commands.extend([command(&[b"TIME"]), command(&[b"INFO", b"all"])].concat());
        let answers = self.commands.request(Request::several(commands, 3)).await?;
        let [mark, time, info] = answers.list()? else { return Err(answers.error()) };
        let number = |text: &[u8]| std::str::from_utf8(text).ok()?.parse::<u64>().ok();
        let second = time.time()?.as_secs();
        let votes_again_at = mark.text().and_then(|mark| number(mark.rsplit(|byte| *byte == b':').next()?));
        Ok(match (mark.text(), votes_again_at) {
            // One second is added because the microseconds of TIME were dropped.
            (Some(mark), Some(votes_again_at)) if votes_again_at > (second + 1) * 1_000_000 => {
                Some(Silence { mark: mark.to_vec(), remembers: lossless_uptime(&info.lossy()) })
            }
            _ => None,
        })
    }

    async fn forgot(&self, mark: &[u8], age: Duration) -> Result<()> {
        let mut out = Encoder::default();
        VOTE_FORGOT.call(&mut out, 1, 4).word(&names::voter(&self.prefix)).word(mark);
        out.number(micros(age)).number(micros(self.silence)).number(micros(AHEAD));
        self.commands.request(Request::script(&VOTE_FORGOT, out)).await?.accepted().map(drop)
    }

    async fn inspect(&self, key: &Key) -> Result<Option<Holder>> {
        let mut out = Encoder::with_capacity(160);
        VOTE_LOOK.call(&mut out, 1, 0).parts(&self.names(key)?.lock());
        match self.commands.request(Request::script(&VOTE_LOOK, out)).await?.list()? {
            [] => Ok(None),
            [value, remaining] => Ok(value.text().map(|value| decode_value(value, parse_millis(remaining)))),
            other => Err(unexpected(other)),
        }
    }

    async fn list(&self, starts_with: &str, after: Option<&str>) -> Result<Page> {
        let reply = self.commands.request(requests::scan(after, &self.prefix, starts_with)?).await?;
        let (names, next) = replies::parse_scan(&reply)?;
        let candidates = names.iter().filter_map(|name| names::key_of(name, &self.prefix));
        let checked = join_all(candidates.map(|key| async move { (self.is_lock(&key).await, key) })).await;
        let mut keys = Vec::new();
        for (is_lock, key) in checked {
            if is_lock? {
                keys.push(key);
            }
        }
        Ok(Page { keys, next })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::key::Owner;

    fn encoded(bid: &Bid) -> String {
        let mut value = b"an earlier value".to_vec();
        encode_value(bid, "7@web-1", &mut value);
        String::from_utf8(value).unwrap()
    }

    #[test]
    fn golden_value() {
        let mut bid = Bid {
            key: Key::new("k").unwrap(),
            owner: Owner::from_id(0xff),
            ballot: 1_764_500_000_123_456,
            ttl: Duration::from_secs(30),
            value: b"hi\n".to_vec(),
            since_unix_ms: 1_764_500_000_007,
            again: false,
        };
        let text = encoded(&bid);
        let golden = "t1:000000000000000000000000000000ff:7@web-1:1764500000007:aGkK:1764500000123456";
        assert_eq!(text, golden);
        let holder = decode_value(text.as_bytes(), bid.ttl);
        assert_eq!(
            (holder.owner, holder.raw, &holder.value[..]),
            (Some(bid.owner), Some(bid.ballot), &b"hi\n"[..])
        );
        bid.value.clear();
        let text = encoded(&bid);
        assert!(text.ends_with("::1764500000123456"), "{text}");
        let holder = decode_value(text.as_bytes(), bid.ttl);
        assert_eq!(
            (holder.raw, holder.host.as_deref(), holder.value.len()),
            (Some(bid.ballot), Some("7@web-1"), 0)
        );
        assert_eq!(decode_value(b"3f9a-secret", bid.ttl).owner, None);
    }
}
