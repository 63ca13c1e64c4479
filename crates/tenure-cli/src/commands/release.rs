//! `tenure release --force`: takes a lock from its holder.

use clap::Args;
use tenure::engine::{Holder, Owner, View};
use tenure::{ErrorKind, Guarantees};

use crate::args::engine_url::EngineArgs;
use crate::client::retry::RetryBudget;
use crate::client::session::Session;
use crate::exit::{Exit, Failure};
use crate::output::holder::{self, Host};
use crate::output::names::{escape_controls, quoted};
use crate::output::{json, log, prompt, streams};

/// The end of `--help`.
pub(crate) const HELP: &str = "\
Examples:
  tenure release --force nightly                 # ask first, on a terminal
  tenure release --force --yes nightly           # do not ask
  tenure release --force --holder 4211@db-1 gpu  # only this holder

The next waiter acquires the lock immediately, with a greater fencing token. A holder that is still running notices \
the loss at its next renewal, within a third of its TTL, and keeps working until then. Stop it first if you can. The \
lock of a crashed holder needs no forced release, because it expires with its TTL.

Exit statuses:
  0      the lock was released
  1      the lock was not held, or not by HOLDER
  64     invalid usage or input, such as a missing --force
  69     the store is unavailable or rejected the request, or the holder is not
         a Tenure client
  130    the confirmation was declined
  128+N  interrupted by signal N";

/// `tenure release`.
#[derive(Args)]
pub(crate) struct Release {
    #[command(flatten)]
    engine: EngineArgs,

    /// Confirm that the lock is taken from a holder that may still be working. This option is required.
    #[arg(long)]
    force: bool,

    /// Release only the lock of HOLDER, which is PID@HOST or an owner ID [default: all holders]
    #[arg(long, value_name = "HOLDER", value_parser = parse_holder)]
    holder: Option<HolderName>,

    /// Do not ask for confirmation on a terminal.
    #[arg(short, long)]
    yes: bool,

    /// The name of the lock.
    #[arg(value_name = "KEY")]
    key: String,
}

#[derive(Clone)]
enum HolderName {
    Owner(Owner),
    /// `pid@host`
    Process(String),
}

fn parse_holder(text: &str) -> Result<HolderName, String> {
    match text.parse() {
        Ok(owner) => Ok(HolderName::Owner(owner)),
        Err(_) if Host::parse(Some(text)).pid.is_some() => Ok(HolderName::Process(text.to_owned())),
        Err(_) => Err("must be PID@HOST, or an owner ID from `tenure who --json`".to_owned()),
    }
}

impl HolderName {
    fn matches(&self, holder: &Holder) -> bool {
        match self {
            HolderName::Owner(owner) => holder.owner == Some(*owner),
            HolderName::Process(label) => holder.host.as_ref() == Some(label),
        }
    }
}

/// Runs `tenure release`.
pub(crate) async fn release(args: Release) -> Result<Exit, Failure> {
    if !args.force {
        let reason = "normally only the holder releases a lock, and a crashed holder's lock expires with its TTL; \
             pass --force to take the lock from a holder that may still be working (`tenure who` shows \
             the holder)";
        return Err(Exit::Usage.because(reason));
    }
    let mut session = Session::open(&args.engine, Some(&args.key), RetryBudget::NONE).await?;
    let outcome = force_release(&args, &mut session).await;
    Ok(session.close(outcome).await)
}

async fn force_release(args: &Release, session: &mut Session) -> Result<Exit, Failure> {
    let Session { tenure, signals, engine, .. } = session;
    let key = quoted(&args.key);
    let guarantees = tenure.guarantees();
    let mut view = signals.interrupt(tenure.inspect(&args.key)).await??;
    if view.holders.is_empty() {
        return Err(Exit::Status(1).because(format!("no client holds {key} on {engine}")));
    }
    view.holders.retain(|holder| args.holder.as_ref().is_none_or(|name| name.matches(holder)));
    if view.holders.is_empty() {
        let reason = format!("{key} on {engine} has no such holder; `tenure who` shows its holders");
        return Err(Exit::Status(1).because(reason));
    }
    if !args.yes {
        prompt::confirm(&question(&key, engine, &view, guarantees), &key, signals).await?;
    }
    // Signals do not cancel the release once it is confirmed.
    let released =
        tenure.force_release(&args.key, &view.holders).await.map_err(|error| add_advice(error, &view))?;
    if released.is_empty() {
        log::message(&format!("{key} has already been released"));
        return Ok(Exit::OK);
    }
    for holder in &released {
        streams::print(&format!("released {key}, held by {}", describe(holder, guarantees)))?;
    }
    log::message(
        "a running holder notices the loss within a third of its TTL, and may keep working until then",
    );
    Ok(Exit::OK)
}

/// If another kind of client holds the lock, adds its name in the store to the error, so that the user can delete it
/// manually.
fn add_advice(error: tenure::Error, view: &View) -> tenure::Error {
    match (error.kind(), view.physical.first()) {
        (ErrorKind::NotALock, Some(name)) => error.advice(format!(
            "make sure that the holder has stopped, then delete \"{}\" from the store manually",
            escape_controls(name)
        )),
        _ => error,
    }
}

fn question(key: &str, engine: &str, view: &View, guarantees: &Guarantees) -> String {
    let mut text = format!("{key} on {engine} is held by\n");
    for holder in &view.holders {
        text.push_str(&format!("  {}\n", describe(holder, guarantees)));
    }
    let waiting = match view.waiters.len() {
        0 => "No client is waiting for it.".to_owned(),
        1 => "One client is waiting for it.".to_owned(),
        many => format!("{many} clients are waiting for it."),
    };
    text + &format!("{waiting} The holder may still be working. Force the release? [y/N] ")
}

/// Describes a holder for messages.
fn describe(holder: &Holder, guarantees: &Guarantees) -> String {
    let owner = || holder.owner.map_or("a non-Tenure client".to_owned(), |owner| format!("owner {owner}"));
    let host = Host::parse(holder.host.as_deref()).describe().unwrap_or_else(owner);
    let since = holder.since_unix_ms.and_then(json::timestamp).map(|since| format!(", since {since}"));
    let lifetime = holder::open_end(guarantees, holder.remaining)
        .map_or_else(|| format!("{}s left unless renewed", holder.remaining.as_secs()), str::to_owned);
    let mode = holder::mode(holder.mode);
    let reason = holder::reason(holder).map(|reason| format!(", with the value {reason}"));
    format!("{host}{}, {mode}, {lifetime}{}", since.unwrap_or_default(), reason.unwrap_or_default())
}
