//! The syntax of one line. No error quotes a command or a value, because either may contain a secret.

use tenure::internals::CronSchedule;

use crate::output::names::quoted;
use crate::supervisor::executable;

const MAX_LINE_BYTES: usize = 16 * 1024;
const FIELDS: usize = 5;
const MINUTES_PER_HOUR: u32 = 60;
const HOURS_PER_DAY: u32 = 24;
const KEY_PREFIX: &str = "tenure";

pub(super) enum Line<'a> {
    Ignored,
    /// The text after the `#`.
    Comment(&'a str),
    /// The text after `# tenure:`.
    Key(&'a str),
    Variable {
        name: &'a str,
        value: &'a str,
    },
    Job(&'a str),
}

pub(super) fn parse(text: &str) -> Result<Line<'_>, String> {
    if text.len() > MAX_LINE_BYTES {
        return Err("a line must have at most 16 KiB; move a long command into a script".to_owned());
    }
    // Files that were concatenated have a byte order mark in the middle.
    let text = text.trim_matches(|character: char| character.is_whitespace() || character == '\u{feff}');
    let line = classify(text);
    let is_unreadable = |character: char| {
        character == char::REPLACEMENT_CHARACTER || (character.is_control() && character != '\t')
    };
    // A carriage return in a comment would hide the lines that an old editor has ended with one.
    if text.contains('\r') || (!matches!(line, Ok(Line::Comment(_))) && text.contains(is_unreadable)) {
        return Err(
            "the line is not UTF-8, or has a control character; save the file as UTF-8 with LF or CRLF"
                .to_owned(),
        );
    }
    line
}

fn classify(text: &str) -> Result<Line<'_>, String> {
    if text.is_empty() {
        return Ok(Line::Ignored);
    }
    if text.starts_with('#') {
        let comment = text.trim_start_matches('#').trim_start();
        return Ok(match comment.split_once(':') {
            Some((prefix, rest)) if prefix.trim_end().eq_ignore_ascii_case(KEY_PREFIX) => Line::Key(rest),
            _ => Line::Comment(comment),
        });
    }
    if text.starts_with(|first: char| first.is_ascii_digit() || "*@?/".contains(first)) {
        return Ok(Line::Job(text));
    }
    match text.split_once('=') {
        Some((name, value)) if is_name(name.trim_end()) => {
            Ok(Line::Variable { name: name.trim_end(), value: unquoted(value.trim_start())? })
        }
        _ => Err(
            "a line must be a comment, NAME=VALUE without `export`, or five fields and a command; no line \
                  continues another"
                .to_owned(),
        ),
    }
}

fn is_name(text: &str) -> bool {
    !text.is_empty()
        && text.chars().all(|character| character.is_ascii_alphanumeric() || "_.".contains(character))
}

fn unquoted(value: &str) -> Result<&str, String> {
    let Some(quote) = value.chars().next().filter(|first| "\"'".contains(*first)) else { return Ok(value) };
    value[1..].strip_suffix(quote).ok_or_else(|| {
        "a value that begins with a quote must end with it; put a comment on its own line".to_owned()
    })
}

/// Whether the text of a comment is a disabled job.
pub(super) fn is_job(text: &str) -> bool {
    let (schedule, command) = split_schedule(text);
    !command.is_empty() && (schedule == "@reboot" || CronSchedule::parse(&schedule).is_ok())
}

fn split_word(text: &str) -> (&str, &str) {
    let (word, rest) = text.split_once(char::is_whitespace).unwrap_or((text, ""));
    (word, rest.trim_start())
}

fn split_schedule(text: &str) -> (String, &str) {
    let count = if text.starts_with('@') { 1 } else { FIELDS };
    let mut fields = Vec::new();
    let mut rest = text;
    while fields.len() < count && !rest.is_empty() {
        let (field, tail) = split_word(rest);
        fields.push(field);
        rest = tail;
    }
    (fields.join(" "), rest)
}

/// The line of a job.
pub(super) struct Entry {
    pub(super) schedule: String,
    /// The command for the shell.
    pub(super) command: String,
}

impl Entry {
    pub(super) fn parse(text: &str) -> Result<Entry, String> {
        let (schedule, command) = split_schedule(text);
        if schedule.eq_ignore_ascii_case("@reboot") {
            return Err(
                "@reboot names no time that the replicas share; run the command before `tenure cron`, or \
                        once per release with `tenure run --tick`"
                    .to_owned(),
            );
        }
        if command.is_empty() {
            return Err("a job must have five fields or a name such as @daily, and then a command".to_owned());
        }
        let (first_word, _) = split_word(command);
        if !schedule.starts_with('@') && is_field(first_word) {
            return Err(format!(
                "the schedule has a sixth field, {}, but seconds and years are not supported; write five fields",
                quoted(first_word)
            ));
        }
        if command.starts_with(['-', '#']) {
            return Err("a command must begin with neither an option of cron nor a comment".to_owned());
        }
        // With the zone appended, an error could quote it as a part of the schedule.
        CronSchedule::parse(&schedule).map_err(|error| error.to_string())?;
        if let Some(user) = user_field(command) {
            return Err(format!(
                "{} is a user, but a user crontab has no such field; remove it, or give a program of that name its \
                 full path",
                quoted(user)
            ));
        }
        Ok(Entry { schedule, command: without_percent_escapes(command)? })
    }

    /// Whether the step of the minutes or hours exceeds its range, as in `*/90`, which is no period of 90 minutes.
    pub(super) fn has_excessive_step(&self) -> bool {
        self.schedule.split(' ').zip([MINUTES_PER_HOUR, HOURS_PER_DAY]).any(|(field, range)| {
            let mut steps = field.split(',').filter_map(|item| item.split_once('/')?.1.parse::<u32>().ok());
            steps.any(|step| step > range)
        })
    }
}

/// Returns a command's first word if that is the user field of a system crontab.
fn user_field(command: &str) -> Option<&str> {
    let (word, rest) = split_word(command);
    let is_user = || {
        let users = std::fs::read_to_string("/etc/passwd").unwrap_or_default();
        users.lines().any(|line| line.split(':').next() == Some(word))
    };
    (!rest.is_empty() && !word.contains('/') && executable::check(word.as_ref()).is_err() && is_user())
        .then_some(word)
}

/// Whether a word is a day of the week, as with a field for seconds in front, or a year.
fn is_field(word: &str) -> bool {
    word.chars().all(|character| character.is_ascii_digit() || "*/,-?".contains(character))
        || CronSchedule::parse(&format!("0 0 * * {word}")).is_ok()
}

/// cron ends a command at `%` and passes the rest as its input, while runners for containers keep the character. Only
/// `\%` is unambiguous.
fn without_percent_escapes(command: &str) -> Result<String, String> {
    let mut result = String::with_capacity(command.len());
    let mut characters = command.chars();
    while let Some(character) = characters.next() {
        match character {
            '%' => {
                return Err(
                    r"write % as \%, because cron would end the command there; to pass input, use a pipe"
                        .to_owned(),
                );
            }
            '\\' => match characters.next() {
                Some('%') => result.push('%'),
                Some(escaped) => result.extend(['\\', escaped]),
                None => {
                    return Err("a command must not end with a backslash, because no line continues another"
                        .to_owned());
                }
            },
            other => result.push(other),
        }
    }
    Ok(result)
}
