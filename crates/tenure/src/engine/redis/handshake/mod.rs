//! Prepares a new socket for use: it logs in, checks the server and the user's permissions, raises the token counter,
//! and dates the server's start.
//!
//! The handshake runs on every socket, because each reconnect may reach a different server. It is cancel safe:
//! dropping it closes the socket, and its writes to the server are safe to repeat.

mod dialog;
mod permissions;
mod start;
mod transport;

use std::time::Duration;

pub(super) use self::dialog::{Dialog, NotResp};
pub(super) use self::permissions::{check_permitted, check_probe};
pub(super) use self::transport::Dial;
use self::transport::{ADVICE_TRY_PLAIN, ADVICE_TRY_TLS};
use super::connection::{Reader, Writer};
use super::identity::Server;
use super::lock::names;
use super::lock::requests::{self, micros};
use super::lock::scripts::{RENEW, Script, VOTE_OPEN, VOTE_RELEASE, VOTE_RENEW};
use super::options::{Deployment, Options};
use super::resp::{Encoder, Value, command, field};
use super::restart::Start;
use super::sentinel::Primary;
use super::server_error::{is_no_script, is_unknown_command};
use super::{ENGINE, cluster, eviction};
use crate::base::error::{Error, ErrorKind, Result};
use crate::engine_common::login::while_answered;

/// The minimum versions of a single server, a Redlock voter and a cluster node.
const MIN_SERVER_VERSION: (u32, u32) = (6, 0);
const MIN_VOTER_VERSION: (u32, u32) = (6, 2);
const MIN_CLUSTER_VERSION: (u32, u32) = (7, 0);

/// Every counter that was raised to a server's clock after 2001 is above this value. The scripts use the same value.
const MIN_CLUSTER_TOKEN: u64 = 1_000_000_000_000_000;

/// A socket that has completed the handshake.
pub(super) struct Established {
    pub(super) reader: Reader,
    pub(super) writer: Writer,
    /// The token counter at the handshake. Every granted token must be above it. For a Redlock voter, this is the
    /// server's clock instead.
    pub(super) minimum: u64,
    pub(super) server: Server,
    /// On a cluster, the replication id under which the socket obtains tokens.
    pub(super) repl_id: Option<u64>,
    /// It is `None` for a Redlock voter, which has its own quarantine, and for a cluster's replicas and renewals.
    pub(super) start: Option<Start>,
    /// An error if the server can evict locks. It does not fail the handshake, because only acquires are rejected.
    pub(super) eviction: Result<()>,
    /// Pushes that arrived during the handshake.
    pub(super) early_pushes: Vec<Value>,
}

/// Opens a socket and runs the handshake. With a `channel`, it also subscribes to that channel and checks the user's
/// permissions.
///
/// Each step must be answered within `timeout`.
pub(super) async fn establish(
    options: &Options,
    channel: Option<&[u8]>,
    timeout: Duration,
) -> Result<Established> {
    let no_reply = || {
        let what = format!("{} did not reply within {timeout:?}", options.address());
        let advice = match (&options.socket, &options.tls) {
            (Some(_), _) => "check the path, and that the server is running",
            (None, _) if options.dial.is_some() => {
                "check that the dialer returns, and that the server is running"
            }
            (None, Some(_)) => ADVICE_TRY_PLAIN,
            (None, None) => ADVICE_TRY_TLS,
        };
        Error::new(ErrorKind::Unavailable, what).advice(advice)
    };
    let connecting = async {
        let credentials = options.credentials.get(timeout).await?;
        let primary = match &options.sentinels {
            Some(sentinels) => Some(options.at(sentinels.primary(options, timeout).await?)),
            None => None,
        };
        let options = primary.as_ref().unwrap_or(options);
        let log_in = async { handshake(Dialog::open_as(options, credentials).await?, channel).await };
        while_answered(timeout, log_in, no_reply).await
    };
    connecting.await.map_err(|error| error.engine(ENGINE).operation("connect"))
}

/// Runs the handshake on an authenticated socket.
async fn handshake(mut dialog: Dialog<'_>, channel: Option<&[u8]>) -> Result<Established> {
    let options = dialog.options;
    let mut commands = command(&[b"INFO"]);
    if matches!(options.deployment, Deployment::Cluster) {
        // A node's renewal socket opens alongside its first lease, whose first renewal must not wait for more round
        // trips than necessary. That socket delivers no lease, so it need not date the node either.
        commands.extend([permissions::may_renew(&options.prefix), RENEW.load()].concat());
        if !options.is_for_renewals {
            commands.extend(cluster::map_request());
        }
    }
    let info = checked_info(options, &dialog.request_permitted("INFO", &commands).await?)?;
    if options.database != 0 {
        let number = options.database.to_string();
        dialog.request_permitted("SELECT", &command(&[b"SELECT", number.as_bytes()])).await?;
    }
    let named = options.epoch.map(|epoch| Primary { host: options.host.clone(), port: options.port, epoch });
    let server = Server::read(&info, named);
    let repl_id = match options.deployment {
        Deployment::Cluster => Some(server.short_repl_id()?),
        Deployment::Single | Deployment::Redlock { .. } => {
            check_standalone(options, &server, &info)?;
            None
        }
    };
    if let Some(channel) = channel {
        dialog.subscribe(channel).await?;
        // The probe tries every command that the scripts use, so that a missing permission is reported now and not
        // while a lock is held.
        let probe = requests::probe(&options.prefix, &[&names::counter(&options.prefix)], channel);
        check_probe(&options.prefix, dialog.request(&probe).await?)?;
        if options.min_replicas > 0 {
            check_wait(&mut dialog).await?;
        }
    }
    let (minimum, start) = match options.deployment {
        Deployment::Single => {
            let (counter, start) = start::of_server(&mut dialog, &server, &info).await?;
            (counter, Some(start))
        }
        Deployment::Cluster => {
            permissions::check_node_renews(options, &dialog.receive().await?)?;
            // The reply to SCRIPT LOAD is ignored, because that permission is optional.
            dialog.receive().await?;
            if options.is_for_renewals {
                (MIN_CLUSTER_TOKEN, None)
            } else {
                (MIN_CLUSTER_TOKEN, start::of_node(&mut dialog, &server, &info).await?)
            }
        }
        Deployment::Redlock { silence, ahead } => {
            (open_vote(&mut dialog, &server.run_id, silence, ahead).await?, None)
        }
    };
    let eviction = eviction::check_policy(options, &info);
    let Dialog { reader, writer, early_pushes, .. } = dialog;
    Ok(Established { reader, writer, minimum, server, repl_id, start, eviction, early_pushes })
}

/// Returns the server's `INFO`. Fails if the server is too old, is Garnet, or is a Sentinel.
fn checked_info(options: &Options, reply: &Value) -> Result<String> {
    let text = reply.lossy();
    let version = field(&text, "redis_version").unwrap_or_default();
    let mut numbers = version.split('.').map(|part| part.parse::<u32>().unwrap_or(0));
    let (major, minor) = match options.deployment {
        Deployment::Single => MIN_SERVER_VERSION,
        Deployment::Redlock { .. } => MIN_VOTER_VERSION,
        Deployment::Cluster => MIN_CLUSTER_VERSION,
    };
    if (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0)) < (major, minor) {
        let what = format!("the server's version is \"{}\"", version.escape_debug());
        return Err(Error::new(ErrorKind::Unsupported, what)
            .advice(format!("Redis {major}.{minor} or newer is required")));
    }
    if field(&text, "garnet_version").is_some() {
        let what = "the server is Garnet, whose scripts are not atomic by default, so two clients could hold one lock";
        return Err(Error::new(ErrorKind::Unsupported, what).advice("use Redis or Valkey"));
    }
    if mode_in(&text) == Some("sentinel") {
        let what = format!("{} is a Sentinel, which cannot store locks", options.address());
        return Err(
            Error::new(ErrorKind::Invalid, what).advice("connect with redis+sentinel://HOST?master=NAME")
        );
    }
    Ok(text)
}

/// Checks that the server has `WAIT`, and that the user may run it.
async fn check_wait(dialog: &mut Dialog<'_>) -> Result<()> {
    match dialog.request(&command(&[b"WAIT", b"0", b"1"])).await? {
        Value::Error(text) if is_unknown_command(&text) => Err(Error::new(
            ErrorKind::Unsupported,
            "the server does not support WAIT, which replica acknowledgment requires",
        )
        .advice("remove min_replicas")),
        reply => check_permitted(&dialog.options.prefix, reply, "WAIT").map(drop),
    }
}

/// Sends a Redlock voter its run id, and returns its clock. By the run id, the voter detects a restart in which it
/// may have lost its grants.
async fn open_vote(dialog: &mut Dialog<'_>, run_id: &str, silence: Duration, ahead: Duration) -> Result<u64> {
    let voter = names::voter(&dialog.options.prefix);
    let mut call = Encoder::default();
    VOTE_OPEN.call(&mut call, 1, 3).word(&voter).word(run_id.as_bytes());
    call.number(micros(silence)).number(micros(ahead));
    let clock = token_number(&VOTE_OPEN, &call_script(dialog, &VOTE_OPEN, &call.into_bytes()).await?)?;
    // These scripts are loaded in advance. A release that a stalled server reads from its socket much later must not
    // fail with NOSCRIPT, and the first renewal may have no time for a second attempt.
    let mut calls = Encoder::default();
    calls.raw(&VOTE_RELEASE.load()).raw(&VOTE_RENEW.load());
    VOTE_RELEASE.call_with_source(&mut calls, 1, 2).word(&voter).number(micros(ahead)).number(1);
    VOTE_RENEW.call_with_source(&mut calls, 1, 0).word(&voter);
    // The two replies to SCRIPT LOAD are ignored, because that permission is optional.
    dialog.request(&calls.into_bytes()).await?;
    dialog.receive().await?;
    check_permitted(&dialog.options.prefix, dialog.receive().await?, "EVAL")?;
    check_permitted(&dialog.options.prefix, dialog.receive().await?, "EVAL")?;
    Ok(clock)
}

/// Sends a call by hash, and repeats it with the source if the server has not cached the script.
async fn call_script(dialog: &mut Dialog<'_>, script: &Script, call: &[u8]) -> Result<Value> {
    let mut reply = dialog.request(call).await?;
    if is_no_script(&reply) {
        reply = dialog.request(&script.with_source(call)).await?;
    }
    check_permitted(&dialog.options.prefix, reply, "EVALSHA")
}

/// Parses a script's result that must be a number below 2^53.
fn token_number(script: &Script, reply: &Value) -> Result<u64> {
    let what = || format!("the script {} returned the unexpected value {reply:?}", script.name);
    let number = reply.parse().filter(|number| *number < crate::Token::RAW_END);
    number.ok_or_else(|| Error::new(ErrorKind::Internal, what()))
}

/// Checks a server that the client does not address as a cluster node.
fn check_standalone(options: &Options, server: &Server, info: &str) -> Result<()> {
    let address = options.address();
    // Unless the prefix has a hash tag, a script's keys would be in different slots.
    if mode_in(info) == Some("cluster") && !options.prefix.contains('{') {
        let what = format!("{address} is a cluster node");
        return Err(Error::new(ErrorKind::Unsupported, what).advice("connect with redis+cluster://"));
    }
    if server.run_id.is_empty() && matches!(options.deployment, Deployment::Redlock { .. }) {
        let what = "INFO does not report the server's run id, which Redlock needs to detect restarts";
        return Err(Error::new(ErrorKind::Unsupported, what)
            .advice("use servers that report a run id, such as Redis or Valkey"));
    }
    // A Sentinel may be out of date, so the server itself must confirm that it is the primary.
    if server.is_replica && server.named.is_some() {
        let what = format!("{address}, which the Sentinels report as the primary, is a replica");
        return Err(Error::new(ErrorKind::Unavailable, what).advice("try again shortly"));
    }
    // A writable replica would grant locks that its primary does not know about. The error is `Unavailable`, because
    // the address may lead to the primary again after a failover.
    if server.is_replica {
        let what = format!("{address} is a replica");
        return Err(Error::new(ErrorKind::Unavailable, what).advice("connect to the primary"));
    }
    Ok(())
}

/// Returns the server's mode: `standalone`, `sentinel` or `cluster`. Valkey has a different name for the field.
fn mode_in(info: &str) -> Option<&str> {
    field(info, "redis_mode").or_else(|| field(info, "server_mode"))
}
