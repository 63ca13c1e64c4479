//! `tenure init`: creates or updates the schema for locks and high-water marks.

use clap::{Args, ValueEnum};
use serde::Serialize;
use tenure::engine::redis::redlock::Redlock;
use tenure::internals::KeyScope;
use tenure::{Background, ErrorKind, Ready};

use crate::args::engine_url::{EngineUrl, UrlArgs};
use crate::args::heading;
use crate::client::database::Database;
use crate::client::session;
use crate::cloud;
use crate::errors;
use crate::exit::{Exit, Failure};
use crate::output::{json, log, streams};

/// The end of `--help`.
pub(crate) const HELP: &str = "\
Examples:
  tenure init postgres://admin@db/app      # as a user who may create tables
  tenure init postgres://db/app --print    # the SQL, for an administrator
  tenure init mysql://db/app --only fence  # only the high-water marks
  tenure init redlock://a,b,c              # only if they never held a lock

On a database, init is idempotent. It replaces outdated procedures, and can run while locks are held. Clients need \
fewer permissions than init does; the engine's documentation lists them. Engines without a schema need no \
initialization, which is not a failure. Server settings that can lose locks are reported.

Exit statuses:
  0      success, or no initialization is needed
  64     invalid usage or input, the schema is from a newer version, or a
         table lacks a unique key
  69     the database is unavailable or rejected the request, or this user may
         not replace its outdated procedures";

/// `tenure init`.
#[derive(Args)]
pub(crate) struct Init {
    #[command(flatten)]
    url: UrlArgs,

    /// Print the SQL instead of running it. No connection is made.
    #[arg(long, conflicts_with = "json", help_heading = heading::OUTPUT)]
    print: bool,

    /// Create only PART of the schema [default: everything]
    #[arg(long, value_name = "PART")]
    only: Option<Part>,

    /// Print the result as JSON.
    #[arg(long, help_heading = heading::OUTPUT)]
    json: bool,
}

/// A part of the schema that can be created separately.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Part {
    /// The table of high-water marks, for a PostgreSQL, MySQL, MariaDB or SQLite database that holds the protected data
    /// but no locks.
    Fence,
}

/// The JSON output.
#[derive(Serialize)]
struct Line<'a> {
    url: &'a str,
    /// `locks`, which includes the high-water marks, or `fence`.
    part: &'static str,
    /// Whether the engine needs initialization at all.
    needed: bool,
}

/// Runs `tenure init`.
pub(crate) async fn init(args: Init) -> Result<Exit, Failure> {
    let text = session::run_with_url(&args.url, "init", async |url| execute(&args, url).await).await?;
    streams::print(text.trim_end())?;
    Ok(Exit::OK)
}

/// What `init` did.
enum Outcome {
    /// The store is ready for the named things.
    Ready(&'static str),
    NothingNeeded,
}

impl Init {
    fn is_fence_only(&self) -> bool {
        self.only == Some(Part::Fence)
    }
}

/// Returns the text to print.
async fn execute(args: &Init, url: &EngineUrl) -> tenure::Result<String> {
    if args.print {
        return script(args, url);
    }
    let outcome = initialize(args, url).await?;
    if args.json {
        return Ok(json::line(&Line {
            url: &url.to_string(),
            part: if args.is_fence_only() { "fence" } else { "locks" },
            needed: matches!(outcome, Outcome::Ready(_)),
        }));
    }
    Ok(match outcome {
        Outcome::Ready(purpose) => format!("{url} is ready for {purpose}"),
        Outcome::NothingNeeded => format!("{url} needs no initialization"),
    })
}

async fn initialize(args: &Init, url: &EngineUrl) -> tenure::Result<Outcome> {
    if args.is_fence_only() {
        return create_marks(args, url).await;
    }
    if url.secret().starts_with("redlock") {
        let background = Background::threads()?;
        let options = Redlock::options(url.secret())?;
        let connect = || options.clone().connect(&background);
        tenure::internals::after_lookups(&background, connect).await?.declare_new().await?;
        return Ok(Outcome::Ready("locks"));
    }
    if tenure::init_script(url.secret())?.is_some() {
        log::enable_library_warnings();
    }
    let ready = tenure::init(url.secret()).await?;
    if ready == Ready::Schema {
        return create_marks(args, url).await;
    }
    // Connecting prints warnings about the server's settings. SQLite is skipped, because connecting would create the
    // file.
    if ready == Ready::NothingNeeded && !url.secret().starts_with("sqlite:") {
        log::enable_library_warnings();
        // The engine needs no setup, even if its store cannot be reached yet.
        match tenure::connect(url.secret()).await {
            Ok(client) => client.close().await?,
            // A user may expect init to create the bucket or the namespace.
            Err(error) if cloud::name_of(url.secret()).is_some() => log::notice(&errors::describe(&error)),
            Err(_) => {}
        }
    }
    Ok(Outcome::NothingNeeded)
}

/// Creates the table of high-water marks.
async fn create_marks(args: &Init, url: &EngineUrl) -> tenure::Result<Outcome> {
    let mut connection = Database::from_url(url.secret())?.open().await?;
    // Otherwise the library's `init` has checked this table too.
    if args.is_fence_only() {
        match connection.missing_keys(KeyScope::Fence).await {
            // The user may not read the catalogs. The fence proves its key on every entry anyway.
            Err(error) if error.kind() == ErrorKind::Denied => {}
            missing => missing?.require_none()?,
        }
    }
    let mut purpose = if args.is_fence_only() { "fences" } else { "locks and fences" };
    // A user may have permission to use the table but not to create it. Locks also work without the table.
    if let Err(error) = connection.create().await
        && connection.list("", None, 1).await.is_err()
    {
        match error.kind() {
            _ if args.is_fence_only() => return Err(error),
            ErrorKind::Denied => {}
            // Another application has taken the name since the locks were set up.
            ErrorKind::Unsupported => log::notice(&format!("fences cannot be used here: {}", error.what())),
            _ => return Err(error),
        }
        purpose = "locks";
    }
    connection.close().await;
    Ok(Outcome::Ready(purpose))
}

/// The SQL for `--print`.
fn script(args: &Init, url: &EngineUrl) -> tenure::Result<String> {
    let locks = if args.is_fence_only() { Some(String::new()) } else { tenure::init_script(url.secret())? };
    let Some(locks) = locks else { return Ok(format!("-- {url} needs no initialization")) };
    let marks = Database::from_url(url.secret())?.script()?;
    Ok(format!("{locks}\n-- The high-water marks of tenure::fence.\n{marks}").trim().to_owned())
}
