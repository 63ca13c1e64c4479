//! Reads a crontab. A line that another cron might read differently is an error or gets a warning.

mod line;
mod options;
#[cfg(test)]
mod tests;
mod zone;

use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::io::Read as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tenure::internals::CronSchedule;

use self::line::{Entry, Line};
pub(crate) use self::options::JOB_OPTIONS;
use self::options::Options;
pub(super) use self::options::parse_run;
use crate::exit::{Exit, Failure};
use crate::output::log;
use crate::output::names::quoted;
use crate::supervisor::executable;

const MAX_FILE_BYTES: usize = 1 << 20;
const MAX_JOBS: usize = 1000;
const MAX_VARIABLES: usize = 1000;
/// Reading ends after this many errors. Every job may lack its comment, so there is room for one each.
const MAX_ERRORS: usize = MAX_JOBS + 100;
const MISSING_KEY: &str = "the job has no key; choose one that no other job in the store has, and add it above: # tenure: APPLICATION/JOB";
const DEFAULT_SHELL: &str = "/bin/sh";

/// The variables that a crontab has set above a job. Jobs share the values, so that memory stays within the file's
/// size.
pub(super) type Variables = BTreeMap<Arc<str>, Arc<str>>;

#[derive(Clone)]
pub(super) struct Job {
    pub(super) line: usize,
    pub(super) key: String,
    pub(super) schedule: CronSchedule,
    pub(super) catch_up: Duration,
    /// The TTL of the comment, or the default. The URL may set another.
    pub(super) ttl: Duration,
    pub(super) retries: u32,
    pub(super) retry_failed: bool,
    pub(super) change_tz: bool,
    /// The arguments of `tenure run`, including the shell and the command.
    pub(super) arguments: Vec<String>,
    pub(super) variables: Arc<Variables>,
}

impl Job {
    pub(super) fn lacks_shell(&self) -> bool {
        is_missing_shell(&self.variables["SHELL"])
    }

    /// Returns the zone of a stored schedule, if the library would reject this job for it.
    pub(super) fn conflicting_zone(&self, stored: &str) -> Option<String> {
        zone::of_schedule(stored).filter(|stored| {
            !self.change_tz && zone::of_schedule(&self.schedule.to_string()).as_ref() != Some(stored)
        })
    }
}

/// A relative name depends on the job's `PATH`, so only an attempt can tell.
fn is_missing_shell(shell: &str) -> bool {
    shell.starts_with('/') && executable::check(shell.as_ref()).is_err()
}

#[derive(Debug, PartialEq, Eq)]
struct Problem {
    line: usize,
    is_error: bool,
    text: String,
}

/// The jobs of a file, which must not be run unless [`report_problems`](Crontab::report_problems) allows it.
#[derive(Default)]
pub(super) struct Crontab {
    pub(super) jobs: Vec<Job>,
    problems: Vec<Problem>,
    has_key_comment: bool,
    /// The line of the first job that is scheduled in the machine's zone.
    first_local_job: Option<usize>,
}

impl Crontab {
    /// Fails if the file as a whole cannot be used.
    pub(super) fn read(file: &Path) -> Result<Crontab, Failure> {
        let invalid = |reason: &str| Exit::Usage.because(format!("{}: {reason}", file.display()));
        let mut bytes = Vec::new();
        let read =
            File::open(file).and_then(|file| file.take(MAX_FILE_BYTES as u64 + 1).read_to_end(&mut bytes));
        if read.map_err(|error| invalid(&format!("the crontab cannot be read: {error}")))? > MAX_FILE_BYTES {
            return Err(invalid("a crontab must have at most 1 MiB"));
        }
        let text = tenure::internals::decode_text(&bytes);
        let zone = zone::of_machine();
        let mut crontab = Crontab::parse(&text, zone.clone());
        if let Some(line) = crontab.first_local_job
            && let Some(text) = zone.ok().as_deref().and_then(zone::mismatch)
        {
            crontab.problems.push(Problem { line, is_error: true, text });
        }
        // A reload must not drop all jobs because an editor has just truncated the file.
        if crontab.jobs.is_empty() && !crontab.has_key_comment && !crontab.has_errors() {
            return Err(invalid(
                "the crontab has no jobs; to disable the last one, comment it out and keep its key",
            ));
        }
        Ok(crontab)
    }

    /// `zone` applies until the file sets `CRON_TZ`. It is an error only if a job needs it.
    fn parse(text: &str, zone: Result<String, String>) -> Crontab {
        let mut parser = Parser::new(zone);
        for (number, text) in (1..).zip(text.lines()) {
            parser.number = number;
            if let Err(reason) = line::parse(text).and_then(|line| parser.add(line)) {
                parser.error(number, reason);
            }
            if let Some(limit) = parser.exceeded_limit() {
                parser.error(number, format!("{limit}, so the rest of the file was not read"));
                break;
            }
        }
        parser.finish()
    }

    fn has_errors(&self) -> bool {
        self.problems.iter().any(|problem| problem.is_error)
    }

    /// Prints the errors and warnings, and returns whether the crontab is valid.
    pub(super) fn report_problems(&self, file: &Path) -> bool {
        for Problem { line, is_error, text } in &self.problems {
            let level = if *is_error { "" } else { "warning: " };
            log::message(&format!("{}, line {line}: {level}{text}", file.display()));
        }
        !self.has_errors()
    }
}

struct Parser {
    crontab: Crontab,
    /// The number of the current line.
    number: usize,
    zone: Result<String, String>,
    /// The line of the latest `CRON_TZ`, until a job follows it.
    unused_zone: Option<usize>,
    variables: Arc<Variables>,
    /// The line and the text of a `# tenure:` comment, until its job follows.
    comment: Option<(usize, String)>,
    /// The line of each key's comment.
    keys: HashMap<String, usize>,
    entries: usize,
    errors: usize,
}

impl Parser {
    fn new(zone: Result<String, String>) -> Parser {
        Parser {
            crontab: Crontab::default(),
            number: 0,
            zone,
            unused_zone: None,
            variables: Arc::new(BTreeMap::from([("SHELL".into(), DEFAULT_SHELL.into())])),
            comment: None,
            keys: HashMap::new(),
            entries: 0,
            errors: 0,
        }
    }

    fn error(&mut self, line: usize, text: String) {
        self.errors += 1;
        self.crontab.problems.push(Problem { line, is_error: true, text });
    }

    fn warn(&mut self, line: usize, text: &str) {
        self.crontab.problems.push(Problem { line, is_error: false, text: text.to_owned() });
    }

    fn exceeded_limit(&self) -> Option<String> {
        [("jobs", self.entries, MAX_JOBS), ("variables", self.variables.len(), MAX_VARIABLES)]
            .into_iter()
            .find(|(_, count, limit)| count > limit)
            .map(|(what, _, limit)| format!("a crontab must have at most {limit} {what}"))
            .or_else(|| (self.errors > MAX_ERRORS).then(|| "there are too many errors".to_owned()))
    }

    fn add(&mut self, line: Line<'_>) -> Result<(), String> {
        match line {
            Line::Ignored => {}
            // Otherwise the key of a disabled job would pass to the next one.
            Line::Comment(text) => {
                if self.comment.is_some() && line::is_job(text) {
                    self.comment = None;
                }
            }
            Line::Key(text) => {
                self.crontab.has_key_comment = true;
                self.reject_unused_comment();
                self.comment = Some((self.number, text.to_owned()));
            }
            Line::Variable { name, value } => self.set(name, value)?,
            Line::Job(text) => {
                self.entries += 1;
                self.unused_zone = None;
                let comment = self.comment.take();
                self.add_job(&Entry::parse(text)?, comment)?;
            }
        }
        Ok(())
    }

    fn reject_unused_comment(&mut self) {
        let Some((line, _)) = self.comment.take() else { return };
        // An invalid line below the comment may be its job.
        if !self.crontab.problems.last().is_some_and(|problem| problem.is_error && problem.line > line) {
            self.error(line, "no job follows this comment; move it above its job, or remove it".to_owned());
        }
    }

    fn set(&mut self, name: &str, value: &str) -> Result<(), String> {
        let warning = match name {
            "CRON_TZ" => {
                self.zone = Ok(zone::validated(value)?);
                self.unused_zone = Some(self.number);
                None
            }
            "SHELL" if value.is_empty() || value.contains(' ') => {
                return Err("SHELL must be a program without arguments, such as /bin/bash".to_owned());
            }
            "SHELL" if is_missing_shell(value) => {
                Some("this machine has no such shell, so the jobs below cannot start here")
            }
            // Some libraries accept a zone in front of a schedule. Here the job would become a part of the value.
            "TZ" if value.contains(char::is_whitespace) => {
                return Err(
                    "TZ must be alone on its line; to set the zone of a job, put CRON_TZ above it".to_owned()
                );
            }
            "MAILTO" if !value.is_empty() => Some(
                "no mail is sent; the jobs' output goes to this command's, and `tenure jobs --check` alerts",
            ),
            "RANDOM_DELAY" => Some("RANDOM_DELAY is ignored, so the jobs start at their times"),
            "TENURE_URL" | "TENURE_URL_FILE" => Some(
                "this variable applies only inside the jobs, and does not select the store of `tenure cron`",
            ),
            _ if value.contains(&format!("${name}")) || value.contains(&format!("${{{name}}}")) => {
                Some("as in cron, variables in a value are not expanded; write the whole value")
            }
            _ => None,
        };
        if let Some(warning) = warning {
            self.warn(self.number, warning);
        }
        Arc::make_mut(&mut self.variables).insert(name.into(), value.into());
        Ok(())
    }

    fn add_job(&mut self, entry: &Entry, comment: Option<(usize, String)>) -> Result<(), String> {
        let zone = self.zone.clone()?;
        if !self.variables.contains_key("CRON_TZ") {
            self.crontab.first_local_job.get_or_insert(self.number);
            if self.variables.get("TZ").is_some_and(|inner| !zone::are_same(inner, &zone)) {
                return Err(format!(
                    "the schedule is in {zone}, because TZ applies only inside the jobs; set CRON_TZ above this job"
                ));
            }
        }
        let schedule =
            CronSchedule::parse(&format!("{} {zone}", entry.schedule)).map_err(|error| error.to_string())?;
        if entry.has_excessive_step() {
            let text = "a step restarts in each hour or day, so this one matches only its first value; list the times";
            self.warn(self.number, text);
        }
        let (line, text) = comment.unwrap_or_else(|| {
            self.error(self.number, MISSING_KEY.to_owned());
            (self.number, "MISSING".to_owned())
        });
        let command = [&*self.variables["SHELL"], "-c", &entry.command];
        let Options { key, catch_up, ttl, retries, retry_failed, change_tz, arguments } =
            match Options::parse(&text, &entry.schedule, &zone, &command) {
                Ok(options) => options,
                Err(reason) => {
                    self.error(line, reason);
                    return Ok(());
                }
            };
        if line != self.number {
            let first = *self.keys.entry(key.clone()).or_insert(line);
            if first != line {
                let key = quoted(&key);
                self.error(
                    line,
                    format!("the key {key} is already used on line {first}; give each job its own"),
                );
            }
        }
        let variables = self.variables.clone();
        self.crontab.jobs.push(Job {
            line: self.number,
            key,
            schedule,
            catch_up,
            ttl,
            retries,
            retry_failed,
            change_tz,
            arguments,
            variables,
        });
        Ok(())
    }

    fn finish(mut self) -> Crontab {
        self.reject_unused_comment();
        if let Some(line) = self.unused_zone.filter(|_| self.crontab.first_local_job.is_some()) {
            self.error(
                line,
                "CRON_TZ applies only to the jobs below it; set CRON_TZ above the first job".to_owned(),
            );
        }
        self.crontab.problems.sort_by_key(|problem| problem.line);
        self.crontab
    }
}
