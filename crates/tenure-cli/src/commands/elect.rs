//! `tenure elect`: runs a command only while this process is the leader.

use std::time::Duration;

use clap::Args;
use tenure::{Election, Leadership, Policy, Tenure};

use crate::args::engine_url::EngineArgs;
use crate::args::lock::check_ancestors;
use crate::args::{duration, heading};
use crate::client::election::is_final;
use crate::client::held::Held;
use crate::client::retry::RetryBudget;
use crate::client::session::Session;
use crate::exit::{Exit, Failure};
use crate::output::waiting;
use crate::signals;
use crate::supervisor::hook::Hook;
use crate::supervisor::job::{CommandArgs, End, Job};
use crate::supervisor::standby::Standby;

/// The end of `--help`.
pub(crate) const HELP: &str = "\
Examples:
  tenure elect scheduler -- ./scheduler      # on one machine at a time
  tenure elect --value db-1:80 api -- ./api  # tell observers the address

A standby ignores SIGHUP, SIGUSR1 and SIGUSR2, which the leader forwards to its command.

Exit statuses:
  The command's own status, or 128+N if signal N terminated it. Otherwise:
  64     invalid usage or input
  69     the store rejected the request, or the key is not a lock
  70     an internal error occurred, or the supervisor was killed
  75     the queue of candidates is full
  76     the command exited after leadership was lost, or could not be killed
  126    the command could not be executed
  127    the command was not found
  128+N  interrupted by signal N while not running the command";

/// `tenure elect`.
#[derive(Args)]
pub(crate) struct Elect {
    #[command(flatten)]
    engine: EngineArgs,

    /// Let leadership expire DURATION after its last renewal [default: the URL's ttl, or 30s]
    ///
    /// The TTL bounds how long there is no leader after the leader's machine has failed.
    #[arg(long, value_name = "DURATION", value_parser = duration::positive, allow_hyphen_values = true,
          help_heading = heading::ELECTION)]
    ttl: Option<Duration>,

    /// Publish TEXT, such as the leader's address, to observers. The limit is 64 KiB.
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true,
          help_heading = heading::ELECTION)]
    value: String,

    /// Run the shell command SCRIPT before COMMAND, each time this process becomes the leader.
    ///
    /// Use it to label a pod or to take over an address. SCRIPT gets the same environment as COMMAND, and has a timeout
    /// of 10s. If it fails, the failure is reported and COMMAND still runs. If leadership is lost meanwhile, SCRIPT is
    /// stopped as COMMAND would be.
    #[arg(long, value_name = "SCRIPT", help_heading = heading::ELECTION)]
    on_gain: Option<String>,

    /// Run the shell command SCRIPT after COMMAND has exited, each time this process stops being the leader.
    ///
    /// SCRIPT has a timeout of 10s. The next leader waits for it, unless leadership was lost. It may then run
    /// concurrently with the next leader, so it should undo only what --on-gain did on this machine. It does not run if
    /// tenure receives SIGKILL or the machine fails.
    #[arg(long, value_name = "SCRIPT", help_heading = heading::ELECTION)]
    on_loss: Option<String>,

    /// The name of the election: 1 to 1,024 bytes of UTF-8.
    #[arg(value_name = "KEY")]
    key: String,

    #[command(flatten)]
    command: CommandArgs,
}

/// Runs `tenure elect`.
pub(crate) async fn elect(args: Elect) -> Result<Exit, Failure> {
    signals::ignore_reloads_as_standby();
    let verbosity = args.command.verbosity();
    let mut session =
        Session::open_for_command(&args.engine, [&args.key], verbosity, RetryBudget::UNLIMITED).await?;
    let outcome = campaign_and_run(&args, &mut session).await;
    Ok(session.close(outcome.map_err(Failure::not_run)).await)
}

/// Campaigns again after each loss, until the command exits on its own. Fails only while the command is not running.
async fn campaign_and_run(args: &Elect, session: &mut Session) -> Result<Exit, Failure> {
    let ttl = args.ttl.unwrap_or(session.tenure.default_ttl());
    let mut job = Job::new(&args.key, &args.command, ttl)?;
    job.before = args.on_gain.as_deref().map(|script| Hook { option: "--on-gain", script });
    job.after = args.on_loss.as_deref().map(|script| Hook { option: "--on-loss", script });
    check_ancestors(&session.tenure, std::iter::once(&args.key), |_| true).await?;
    let election = session.tenure.election(&args.key).ttl(ttl).class("elect").policy(Policy::new());
    let mut first_try = session.signals.interrupt(try_at_startup(&election, &args.value)).await??;
    loop {
        let leadership = match first_try.take() {
            Some(leadership) => leadership,
            // Dropping the campaign ends the candidacy.
            None => session.signals.interrupt(campaign(&session.tenure, &election, args)).await??,
        };
        match job.run(Held::Leadership(leadership), Standby::default(), session).await {
            End::Exit(exit) => return Ok(exit),
            End::LostAndInterrupted(signal) => return Err(signal.into()),
            End::LostBeforeStart | End::Lost => {}
        }
    }
}

/// Makes one attempt, which rejects a wrong request. The campaign of a standby never returns, so it could not show
/// that the store has accepted it.
async fn try_at_startup(election: &Election, value: &str) -> tenure::Result<Option<Leadership>> {
    let mut retries = RetryBudget::UNLIMITED;
    // The tables existed when the client connected, so a store that has lost them is about to get them back.
    let is_outage = |error: &tenure::Error| error.is_unavailable() || error.is_schema_missing();
    retries.retry_if(is_outage, |_| election.try_campaign(value)).await
}

async fn campaign(tenure: &Tenure, election: &Election, args: &Elect) -> tenure::Result<Leadership> {
    let mut retries = RetryBudget::UNLIMITED;
    let can_pass = |error: &tenure::Error| !is_final(error, tenure.guarantees());
    let campaign = retries.retry_if(can_pass, |_| election.campaign(&args.value));
    waiting::reporting(tenure, &args.key, None, campaign).await
}
