//! `tenure fence`: shows and resets the high-water marks with which resources reject stale holders.

use clap::{Args, Subcommand};
use serde::Serialize;
use tenure::fence::sql::{MAX_LISTED, Shown};

use crate::args::engine_url::{EngineArgs, EngineUrl};
use crate::args::heading;
use crate::client::database::{Database, DatabaseConnection};
use crate::exit::{Exit, Failure};
use crate::output::names::{quoted, quoted_if_needed};
use crate::output::{columns, json, log, prompt, streams};
use crate::signals::Signals;

/// The end of `--help`.
pub(crate) const HELP: &str = "\
Examples:
  tenure fence show postgres://db/app account/7
  tenure fence show sqlite:app.db --starts-with account/ --json | jq .writers
  tenure fence reset postgres://db/app account/7 --force

A resource's high-water mark records the greatest fencing tokens that it has seen from writers and from readers, and \
the lock that they belong to. The resource rejects stale tokens. Reset a mark if the lock's store was restored from \
a backup and now issues smaller tokens, or if the lock moves to another engine or key.

Exit statuses:
  0      success, even if there is no such mark
  64     invalid usage or input, such as a missing --force, or the table of
         marks is missing
  69     the database is unavailable or rejected the request
  130    the confirmation was declined
  128+N  interrupted by signal N";

/// `tenure fence`.
#[derive(Args)]
pub(crate) struct Fence {
    #[command(subcommand)]
    action: Action,
}

#[derive(Subcommand)]
enum Action {
    /// Show high-water marks.
    Show(Show),
    /// Delete a high-water mark, so that the next holder sets a new one.
    ///
    /// Until then, the resource accepts stale holders. Stop the writers and wait for the longest TTL before a reset.
    Reset(Reset),
}

/// `tenure fence show`.
#[derive(Args)]
struct Show {
    /// The database that stores the marks, or - to use TENURE_URL or TENURE_URL_FILE.
    ///
    /// Use - for a URL with a password, because other users of the machine can read arguments.
    #[arg(value_name = "URL")]
    url: String,

    /// Show only the mark of this resource.
    #[arg(value_name = "RESOURCE", conflicts_with = "starts_with")]
    resource: Option<String>,

    /// Show only the marks of resources whose names start with TEXT.
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true,
          help_heading = heading::FILTERS)]
    starts_with: String,

    /// Show at most NUMBER marks.
    #[arg(long, value_name = "NUMBER", default_value_t = 1000, help_heading = heading::FILTERS)]
    limit: usize,

    /// Print one JSON object per line instead of a table.
    #[arg(long, help_heading = heading::OUTPUT)]
    json: bool,
}

/// `tenure fence reset`.
#[derive(Args)]
struct Reset {
    /// The database that stores the marks, or - to use TENURE_URL or TENURE_URL_FILE.
    ///
    /// Use - for a URL with a password, because other users of the machine can read arguments.
    #[arg(value_name = "URL")]
    url: String,

    /// The resource whose mark is deleted.
    #[arg(value_name = "RESOURCE")]
    resource: String,

    /// Confirm that the resource will accept any holder, even a stale one. This option is required.
    #[arg(long)]
    force: bool,

    /// Do not ask for confirmation on a terminal.
    #[arg(short, long)]
    yes: bool,
}

/// A high-water mark in the JSON output.
#[derive(Serialize)]
struct Line<'a> {
    resource: &'a str,
    engine: &'a str,
    realm: Option<&'a str>,
    key: &'a str,
    writers: String,
    readers: String,
}

/// Runs `tenure fence`.
pub(crate) async fn fence(args: Fence) -> Result<Exit, Failure> {
    let mut signals = Signals::catch()?;
    let (Action::Show(Show { url, .. }) | Action::Reset(Reset { url, .. })) = &args.action;
    let engine = (url != "-").then(|| url.clone());
    let url = EngineArgs { engine }.resolve()?;
    let database = Database::from_url(url.secret()).map_err(|error| url.failure(error.operation("fence")))?;
    match &args.action {
        Action::Show(args) => signals.interrupt(show(args, &database, &url)).await??,
        Action::Reset(args) => reset(args, &database, &url, &mut signals).await?,
    }
    Ok(Exit::OK)
}

async fn show(args: &Show, database: &Database, url: &EngineUrl) -> Result<(), Failure> {
    let mut connection = database.open().await?;
    let Listing { marks, complete } = match &args.resource {
        Some(resource) => {
            Listing { marks: connection.show(resource).await?.into_iter().collect(), complete: true }
        }
        None => list(&mut connection, &args.starts_with, args.limit).await?,
    };
    connection.close().await;
    if !marks.is_empty() {
        streams::print(&if args.json { json::lines(marks.iter().map(line)) } else { table(&marks) })?;
    }
    if !complete {
        log::message(&format!(
            "only {} marks are shown, but there are more; pass --starts-with or --limit",
            args.limit
        ));
    } else if marks.is_empty() {
        let message = match &args.resource {
            Some(resource) => format!("there is no mark for {}", quoted(resource)),
            None if args.starts_with.is_empty() => "there are no marks".to_owned(),
            None => format!("there are no marks that start with {}", quoted(&args.starts_with)),
        };
        log::message(&format!("{message} on {url}"));
    }
    Ok(())
}

struct Listing {
    marks: Vec<Shown>,
    /// False if the limit cut the list short.
    complete: bool,
}

/// Reads up to `limit` marks, one page at a time.
async fn list(
    connection: &mut DatabaseConnection,
    starts_with: &str,
    limit: usize,
) -> tenure::Result<Listing> {
    let mut marks: Vec<Shown> = Vec::new();
    loop {
        let after = marks.last().map(|shown| shown.name.clone());
        let page = connection.list(starts_with, after.as_deref(), MAX_LISTED).await?;
        let is_last = page.len() < usize::from(MAX_LISTED);
        marks.extend(page);
        if marks.len() > limit {
            marks.truncate(limit);
            return Ok(Listing { marks, complete: false });
        }
        if is_last {
            return Ok(Listing { marks, complete: true });
        }
    }
}

fn line(shown: &Shown) -> Line<'_> {
    Line {
        resource: &shown.name,
        engine: &shown.engine,
        realm: Some(&*shown.realm).filter(|realm| !realm.is_empty()),
        key: &shown.key,
        writers: shown.mark.writers.to_string(),
        readers: shown.mark.readers.to_string(),
    }
}

fn table(marks: &[Shown]) -> String {
    let headings = ["RESOURCE", "WRITERS", "READERS", "KEY", "ENGINE", "REALM"];
    let mut rows = vec![headings.map(str::to_owned)];
    rows.extend(marks.iter().map(|shown| {
        let token = |token: u64| if token == 0 { "-".to_owned() } else { token.to_string() };
        [
            quoted_if_needed(&shown.name),
            token(shown.mark.writers),
            token(shown.mark.readers),
            quoted_if_needed(&shown.key),
            shown.engine.clone(),
            quoted_if_needed(&shown.realm),
        ]
    }));
    columns::align(&rows).join("\n")
}

async fn reset(
    args: &Reset,
    database: &Database,
    url: &EngineUrl,
    signals: &mut Signals,
) -> Result<(), Failure> {
    if !args.force {
        let message = "after a reset, the resource accepts stale holders until a new mark is set; stop the writers, \
             wait for the longest TTL, and pass --force (`tenure fence show` shows the mark)";
        return Err(Exit::Usage.because(message));
    }
    let resource = quoted(&args.resource);
    let mut connection = signals.interrupt(database.open()).await??;
    let mark = signals.interrupt(connection.show(&args.resource)).await??;
    let Some(mark) = mark else {
        log::message(&format!("there is no mark for {resource} on {url}, so there is nothing to reset"));
        return Ok(());
    };
    if !args.yes {
        let question = format!(
            "{resource} on {url} has this mark:\n  {}\nAfter a reset, the resource accepts stale holders \
             until a new mark is set. Reset it? [y/N]",
            describe(&mark)
        );
        prompt::confirm(&question, &resource, signals).await?;
    }
    // Signals do not cancel the reset once it is confirmed.
    let deleted = connection.reset(&args.resource).await?;
    connection.close().await;
    match deleted {
        None => log::message(&format!("{resource} has already been reset")),
        Some(deleted) => {
            streams::print(&format!("reset {resource}; its mark was: {}", describe(&deleted)))?;
            log::message("the next holder sets a new mark; until then, the resource accepts stale holders");
        }
    }
    Ok(())
}

/// Describes a mark for messages.
fn describe(shown: &Shown) -> String {
    let realm = match shown.realm.as_str() {
        "" => String::new(),
        realm => format!(" in realm {}", quoted(realm)),
    };
    let writers = shown.mark.writers;
    let readers = shown.mark.readers;
    format!("writers {writers}, readers {readers}, key {} on {}{realm}", quoted(&shown.key), shown.engine)
}
