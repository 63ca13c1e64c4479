//! Generates `docs/reference/cli.md` and `docs/reference/capabilities.md`, and tests that they are current.

use std::collections::HashMap;
use std::fmt::Write as _;
use std::path::Path;
use std::time::Duration;

use clap::builder::StyledStr;
use clap::{Arg, Command, CommandFactory as _};
use tenure::engine::cas::Profile;
use tenure::engine::{self, Ends, Known, Wakes};

use crate::cloud;
use crate::commands::cli::Cli;
use crate::commands::engines::{condition_lists, format_ttl};
use crate::exit::{COMMAND_STATUS_NOTE, STATUSES};
use crate::output::json::millis;

/// If this variable is set, the tests rewrite the pages instead of comparing them.
const UPDATE_VARIABLE: &str = "TENURE_UPDATE_DOCS";
const UPDATE_COMMAND: &str = "TENURE_UPDATE_DOCS=1 cargo test -p tenure-cli --bins reference";
/// Begins the last section of a subcommand's help. The page has a single table instead of these sections.
const STATUS_HEADING: &str = "Exit statuses:\n";

const CLI_INTRODUCTION: &str = "\
This page lists every subcommand and option of `tenure`, as `--help` does. [Commands](commands.md) describes how the
subcommands behave, [URLs](urls.md) describes the engine URLs, and [JSON](json.md) describes the output formats.

A `DURATION` consists of whole numbers with the units `us`, `ms`, `s`, `m`, `h` or `d`, such as `500ms` or `1h30m`.
Every subcommand accepts `-h` for a summary and `--help` for the full text, and `tenure --version` prints the version.
The subcommands `bench`, `torture` and `judge` require the feature `lab`, which is enabled by default.
";

const CAPABILITIES_INTRODUCTION: &str = "\
This page shows what each engine supports, and under which conditions its guarantees hold. `tenure engines` prints the
same data, and Rust programs get it from `tenure::engine::known()`. [Safety](../concepts/safety.md) explains the
guarantees, and [Choosing an engine](../start/choosing-an-engine.md) helps with the decision. The engines
`kubernetes` and `s3` are [optional features](platforms.md#the-command), so a build may lack them.
";

#[test]
fn the_command_page_is_current() {
    assert_current("cli.md", &command_page());
}

#[test]
fn the_capabilities_page_is_current() {
    assert_current("capabilities.md", &capabilities_page());
}

#[cfg(any(feature = "kubernetes", feature = "s3"))]
#[test]
fn the_optional_engines_are_described_as_they_are_built() {
    cloud::register().unwrap();
    for described in optional_engines().into_iter().filter(|known| cloud::is_built(known.guarantees.engine)) {
        let built =
            engine::known().into_iter().find(|known| known.guarantees.engine == described.guarantees.engine);
        assert_eq!(format!("{:?}", built.unwrap()), format!("{described:?}"));
    }
}

#[test]
fn every_engine_has_a_page_with_the_same_sections() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let read = |file: &str| std::fs::read_to_string(root.join(file)).expect(file);
    for known in all_engines() {
        let store = match known.guarantees.engine {
            "cluster" => "redis",
            "memory" => "sqlite",
            "postgres-session" => "postgres",
            engine => engine,
        };
        let file = format!("docs/engines/{store}.md");
        assert!(read("README.md").contains(&file), "the README must link to {file}");
        let page = read(&file);
        let headings: Vec<_> = page.lines().filter_map(|line| line.strip_prefix("## ")).collect();
        let mut expected = vec!["Example", "Requirements", "Guarantees", "Options", "Failure modes"];
        // An engine that shares a page follows in a dedicated section.
        match store {
            "redis" => expected.push("Redis Cluster"),
            "sqlite" => expected.push("The memory engine"),
            _ => {}
        }
        assert_eq!(headings, expected, "{file}");
    }
}

#[test]
fn every_exit_status_in_a_help_text_is_in_the_table() {
    let root = built_command();
    for command in subcommands(&root) {
        let help = text(command.get_after_help());
        let Some((_, statuses)) = help.split_once(STATUS_HEADING) else { continue };
        let first_words = statuses.lines().filter_map(|line| line.split_whitespace().next());
        for status in first_words.filter(|word| word.starts_with(|first: char| first.is_ascii_digit())) {
            assert!(STATUSES.iter().any(|(known, _)| *known == status), "{}: {status}", full_name(command));
        }
    }
}

fn assert_current(name: &str, generated: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference").join(name);
    if std::env::var_os(UPDATE_VARIABLE).is_some() {
        std::fs::write(&path, generated).unwrap();
    }
    let is_current = std::fs::read_to_string(&path).is_ok_and(|page| page == generated);
    assert!(is_current, "docs/reference/{name} is out of date; regenerate it with:\n    {UPDATE_COMMAND}");
}

fn page_header(title: &str, introduction: &str) -> String {
    format!(
        "# {title}\n\n<!-- Generated from the code. To update it, run: {UPDATE_COMMAND} -->\n\n{introduction}"
    )
}

fn write_table(page: &mut String, headings: &[&str], rows: impl IntoIterator<Item = Vec<String>>) {
    let _ = writeln!(page, "\n| {} |\n|{}", headings.join(" | "), " --- |".repeat(headings.len()));
    for row in rows {
        let cells: Vec<String> = row.iter().map(|cell| cell.replace('|', "\\|")).collect();
        let _ = writeln!(page, "| {} |", cells.join(" | "));
    }
}

/// The command with the names and usage lines of its subcommands filled in.
fn built_command() -> Command {
    let mut root = Cli::command().disable_help_subcommand(true);
    root.build();
    root
}

/// All visible subcommands, depth first.
fn subcommands(parent: &Command) -> Vec<&Command> {
    let mut all = Vec::new();
    for command in parent.get_subcommands().filter(|command| !command.is_hide_set()) {
        all.push(command);
        all.extend(subcommands(command));
    }
    all
}

fn full_name(command: &Command) -> &str {
    command.get_bin_name().unwrap_or(command.get_name())
}

fn link(command: &Command) -> String {
    let name = full_name(command);
    format!("[`{name}`](#{})", name.replace(' ', "-"))
}

fn text(styled: Option<&StyledStr>) -> String {
    styled.map(ToString::to_string).unwrap_or_default()
}

/// Ends a text with a period. Clap removes the period from summaries.
fn sentence(text: &str) -> String {
    format!("{}.", text.trim_end_matches('.'))
}

fn command_page() -> String {
    let root = built_command();
    let mut page = page_header("Command-line reference", CLI_INTRODUCTION);
    let summaries = subcommands(&root)
        .into_iter()
        .map(|command| vec![link(command), sentence(&text(command.get_about()))]);
    write_table(&mut page, &["Subcommand", "Purpose"], summaries);
    page.push_str("\nAll subcommands share the [exit statuses](#exit-statuses).\n");
    let mut descriptions = Descriptions::default();
    for command in subcommands(&root) {
        write_subcommand(&mut page, command, &mut descriptions);
    }
    page.push_str("\n## Exit statuses\n");
    let statuses = STATUSES.map(|(status, meaning)| vec![status.to_owned(), meaning.to_owned()]);
    write_table(&mut page, &["Status", "Meaning"], statuses);
    let _ = writeln!(page, "\n{COMMAND_STATUS_NOTE}");
    page
}

/// Remembers where each long description first appeared, so that the page states it only once.
#[derive(Default)]
struct Descriptions {
    first_links: HashMap<String, String>,
}

impl Descriptions {
    fn of(&mut self, argument: &Arg, command: &Command) -> String {
        let description = describe(argument, argument.get_long_help().or(argument.get_help()));
        let first_link = self.first_links.entry(description.clone()).or_insert_with(|| link(command));
        if argument.get_long_help().is_none() || *first_link == link(command) {
            return description;
        }
        format!("{}<br>See {first_link} for details.", describe(argument, argument.get_help()))
    }
}

fn write_subcommand(page: &mut String, command: &Command, descriptions: &mut Descriptions) {
    let description = sentence(&text(command.get_long_about().or(command.get_about())));
    let usage = command.clone().render_usage().to_string();
    let usage = usage.trim_start_matches("Usage: ");
    let _ = writeln!(page, "\n## `{}`\n\n{description}\n\n```text\n{usage}\n```", full_name(command));

    let arguments: Vec<&Arg> =
        command.get_arguments().filter(|argument| argument.get_id() != "help").collect();
    let mut headings = vec!["Arguments"];
    for argument in &arguments {
        if !headings.contains(&heading(argument)) {
            headings.push(heading(argument));
        }
    }
    for name in headings {
        let members = arguments.iter().filter(|argument| heading(argument) == name);
        let rows: Vec<_> =
            members.map(|argument| vec![syntax(argument), descriptions.of(argument, command)]).collect();
        if !rows.is_empty() {
            write_table(page, &[name, "Description"], rows);
        }
    }

    let help = text(command.get_after_help());
    let without_statuses = help.split(STATUS_HEADING).next().unwrap_or_default();
    for paragraph in without_statuses.split("\n\n").filter(|paragraph| !paragraph.is_empty()) {
        let _ = match paragraph.strip_prefix("Examples:\n") {
            Some(examples) => {
                let lines: Vec<&str> = examples.lines().map(str::trim_start).collect();
                writeln!(page, "\n```sh\n{}\n```", lines.join("\n"))
            }
            // Indented lines are literal text, which Markdown would join or take for a heading.
            None => match paragraph.split_once("\n  ") {
                Some((introduction, literal)) => {
                    writeln!(page, "\n{introduction}\n\n```text\n{}\n```", literal.replace("\n  ", "\n"))
                }
                None => writeln!(page, "\n{paragraph}"),
            },
        };
    }
}

fn heading(argument: &Arg) -> &str {
    let default = if argument.is_positional() { "Arguments" } else { "Options" };
    argument.get_help_heading().unwrap_or(default)
}

/// How an argument is written, such as `` `-v`, `--verbose` `` or `` `--ttl DURATION` ``.
fn syntax(argument: &Arg) -> String {
    let value =
        argument.get_value_names().and_then(<[_]>::first).map(ToString::to_string).unwrap_or_default();
    let Some(long) = argument.get_long() else { return format!("`{value}`") };
    let short = argument.get_short().map(|short| format!("`-{short}`, ")).unwrap_or_default();
    if argument.get_action().takes_values() {
        format!("{short}`--{long} {value}`")
    } else {
        format!("{short}`--{long}`")
    }
}

/// The help of an argument as a table cell: its paragraphs, its possible values and its default.
fn describe(argument: &Arg, help: Option<&StyledStr>) -> String {
    let help = text(help);
    let mut default = declared_default(argument);
    let mut paragraphs = Vec::new();
    for paragraph in help.split("\n\n") {
        match paragraph.split_once(" [default: ") {
            Some((summary, written_default)) => {
                paragraphs.push(sentence(summary));
                default = Some(written_default.trim_end_matches(']').to_owned());
            }
            None => paragraphs.push(sentence(paragraph)),
        }
    }
    let mut lines = vec![paragraphs.join(" ")];
    if argument.get_action().takes_values() && !argument.is_hide_possible_values_set() {
        for value in argument.get_possible_values() {
            lines.push(match value.get_help() {
                Some(help) => format!("• `{}`: {}", value.get_name(), sentence(&help.to_string())),
                None => format!("• `{}`", value.get_name()),
            });
        }
    }
    lines.extend(default.map(|default| format!("Default: {default}.")));
    lines.join("<br>")
}

/// The default that clap applies, as opposed to one that only the help text describes.
fn declared_default(argument: &Arg) -> Option<String> {
    let values: Vec<_> = argument.get_default_values().iter().map(|value| value.to_string_lossy()).collect();
    let is_shown = argument.get_action().takes_values() && !argument.is_hide_default_value_set();
    (is_shown && !values.is_empty()).then(|| values.join(","))
}

/// Describes the engines that a build may lack, so that every build generates the same page.
fn optional_engines() -> [Known; 2] {
    let seconds = Duration::from_secs;
    let mut kubernetes = Profile::new("kubernetes", seconds(5), seconds(1));
    kubernetes.exclusion = "a Lease is deleted, edited or restored from a backup while it is held; the clocks of the \
                            API servers, or of a proxy in front of them, differ or step by more than `skew`; a \
                            former client-go leader clears its successor's Lease, and another client-go candidate \
                            takes it; another program on the same Lease waits for its own, shorter duration instead of the \
                            holder's, as client-go before 0.27 does";
    let mut s3 = Profile::new("s3", seconds(10), seconds(1));
    s3.exclusion = "a lock's record is deleted, edited or rolled back while it is held; the clocks of the \
                    store, or of a proxy in front of it, differ or step by more than `skew`; two copies of \
                    the store both accept writes; the store accepts two concurrent creates of one object, as \
                    MinIO does with several server pools; the store ignores conditions, as some MinIO \
                    releases do without a read quorum";
    [
        Known::new(&["kubernetes:", "kubernetes://NAMESPACE"], kubernetes.guarantees()),
        Known::new(&["s3://BUCKET[/PREFIX]"], s3.guarantees()),
    ]
}

fn all_engines() -> Vec<Known> {
    let mut engines = engine::known();
    engines.retain(|known| !cloud::NAMES.contains(&known.guarantees.engine));
    engines.extend(optional_engines());
    engines
}

fn capabilities_page() -> String {
    let engines = all_engines();
    let mut page = page_header("Engine capabilities", CAPABILITIES_INTRODUCTION);

    page.push_str(
        "\n## Primitives\n\nEvery engine supports exclusive locks, leader election and fencing tokens.\n\
         An operation that an engine does not support fails with `Unsupported`.\n",
    );
    let headings = [
        "Engine",
        "Shared locks",
        "Semaphores",
        "Downgrade",
        "Run-once jobs and cron",
        "Rate limits",
        "FIFO waiting",
    ];
    write_table(&mut page, &headings, engines.iter().map(primitives_row));

    page.push_str(
        "\n## Waiting, expiry and limits\n\nA URL or a server may restrict the TTL further.\n\
         The queue limit counts the [waiters](limits.md#queues-and-batches) of one key.\n",
    );
    let headings =
        ["Engine", "Wakeup", "An unreleased lock ends", "Minimum TTL", "Maximum TTL", "Queue limit"];
    write_table(&mut page, &headings, engines.iter().map(limits_row));

    page.push_str(
        "\n## Guarantees\n\n[`tenure doctor`](../operations/checking-a-store.md) checks several of these conditions.\n\
         All of them assume current clients and SQL routines, because older ones lack the safety fixes that the\n\
         [changelog](../../CHANGELOG.md) lists.\n",
    );
    for Known { urls, guarantees, .. } in &engines {
        let urls: Vec<String> = urls.iter().map(|url| format!("`{url}`")).collect();
        let _ = writeln!(page, "\n### {}\n\nThe URL is {}.", guarantees.engine, urls.join(" or "));
        for (heading, conditions) in condition_lists(guarantees.token, guarantees.exclusion) {
            let items: String = conditions.iter().map(|condition| format!("\n- {condition}")).collect();
            let _ = writeln!(page, "{}", format!("\n{heading}\n{items}").trim_end());
        }
    }
    page
}

fn engine_link(known: &Known) -> String {
    format!("[{0}](#{0})", known.guarantees.engine)
}

fn primitives_row(known: &Known) -> Vec<String> {
    let guarantees = &known.guarantees;
    let mut row = vec![engine_link(known)];
    for is_supported in [
        guarantees.shared,
        guarantees.permits,
        guarantees.converts,
        guarantees.run_records,
        guarantees.rate_limits,
        guarantees.fifo,
    ] {
        row.push(if is_supported { "yes" } else { "no" }.to_owned());
    }
    row
}

fn limits_row(known: &Known) -> Vec<String> {
    let guarantees = &known.guarantees;
    let wakeup = match guarantees.wakes {
        Wakes::Push if !guarantees.fifo => "hint from the releasing client",
        Wakes::Push => "handoff by the releasing client",
        Wakes::Watch => "notification from the store",
        Wakes::Poll => "polling",
        other => panic!("the page needs a description of {other:?}"),
    };
    let end = match guarantees.ends {
        Ends::Ttl => "with its TTL",
        Ends::Connection => {
            "with its connection, or [2 s after the longest TTL](../engines/postgres.md#session-locks) that \
             its session has used"
        }
        Ends::Process => "with its process, or with its TTL if it was never renewed",
        other => panic!("the page needs a description of {other:?}"),
    };
    let queue = if guarantees.fifo { guarantees.longest_queue.to_string() } else { "no queue".to_owned() };
    vec![
        engine_link(known),
        wakeup.to_owned(),
        end.to_owned(),
        format_ttl(millis(guarantees.shortest_term)),
        format_ttl(millis(guarantees.longest_term)),
        queue,
    ]
}
