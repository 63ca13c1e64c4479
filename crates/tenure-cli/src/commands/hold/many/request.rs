//! The messages that a client sends.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rustix::process::Signal;
use tenure::engine::Mode;
use tenure::{Outage, Policy, Retry};

use super::fields::{Fields, Id, Line, Malformed};
use crate::commands::hold::program::parse_signal;

/// How many keys `list` returns by default.
const DEFAULT_LIST_LIMIT: u32 = 1000;

pub(super) enum Message {
    /// Opens a request. `client` selects one of the test store's clients.
    Request { id: Id, client: u32, operation: Operation },
    /// Ends the request `id`.
    Release { id: Id, result: JobResult },
    /// Has the same effect as the end of the input.
    Close,
}

/// What the client reports about a run-once job. Other requests ignore it.
pub(super) enum JobResult {
    Succeeded,
    Failed {
        cause: Option<String>,
    },
    /// The client never began the job, so the run does not count.
    NotStarted,
    /// The client is stopping, and leaves the run to another replica.
    HandedBack,
}

impl JobResult {
    pub(super) fn failed(cause: &str) -> JobResult {
        JobResult::Failed { cause: Some(cause.to_owned()) }
    }
}

pub(super) enum Operation {
    Acquire(Box<Acquire>),
    /// Checks the key and the schedule of a request `next_run`.
    ValidateSchedule(String, JobFields),
    Lease {
        lease: Id,
        action: LeaseAction,
    },
    Query(Query),
}

/// A request that holds a key: `acquire`, `campaign`, `once`, `run_now` or `next_run`.
pub(super) struct Acquire {
    pub(super) key: String,
    pub(super) ttl: Option<Duration>,
    pub(super) wait: Option<Duration>,
    pub(super) max_hold: Option<Duration>,
    pub(super) program: Option<ProgramFields>,
    pub(super) primitive: Primitive,
}

pub(super) enum Primitive {
    Lock(LockFields),
    Election { value: Vec<u8>, policy: Option<Policy> },
    Job(JobFields),
    RunNow(JobFields),
    NextRun(JobFields),
}

pub(super) struct LockFields {
    pub(super) other_keys: Vec<String>,
    pub(super) mode: Mode,
    pub(super) slot: bool,
    pub(super) value: Vec<u8>,
    pub(super) renew: bool,
    pub(super) retry: Option<Retry>,
    pub(super) policy: Option<Policy>,
    pub(super) report_holder: bool,
}

pub(super) struct JobFields {
    pub(super) schedule: Schedule,
    pub(super) slack: Option<Duration>,
    pub(super) catch_up: Option<Duration>,
    pub(super) retries: u32,
    pub(super) retry_failed: bool,
    pub(super) keep_for: Option<Duration>,
}

pub(super) enum Schedule {
    Every(Duration),
    DailyAt { time: String, change_zone: bool },
    Cron { schedule: String, change_zone: bool },
    Tick { name: String, rewind: bool },
}

pub(super) struct ProgramFields {
    pub(super) pid: u32,
    pub(super) signal: Signal,
    pub(super) grace: Option<Duration>,
}

/// A request about a lease that another request holds.
pub(super) enum LeaseAction {
    Check,
    Extend(Duration),
    Downgrade,
    Proclaim(Vec<u8>),
}

/// A request that holds nothing.
pub(super) enum Query {
    Ping,
    Inspect { key: String },
    JobStatus { key: String },
    List { prefix: String, limit: u32 },
    ForceRelease { key: String, owners: Option<Vec<String>> },
    Observe { key: String },
    Prune { idle: Duration },
    TakeAway { key: String },
    SetAvailable(bool),
}

impl Line {
    pub(super) fn message(self) -> Result<Message, Malformed> {
        let Line(mut fields) = self;
        let id: Option<Id> = fields.optional("id").map_err(|reason| Malformed { id: None, reason })?;
        let message = message(id.clone(), &mut fields).and_then(|message| finish(&fields).map(|()| message));
        message.map_err(|reason| Malformed { id, reason })
    }
}

fn message(id: Option<Id>, fields: &mut Fields) -> Result<Message, String> {
    let name: String = fields.required("op")?;
    if name == "close" {
        return Ok(Message::Close);
    }
    let id = id.ok_or("the field \"id\" is missing; it must be a number or a string")?;
    if name == "release" {
        return Ok(Message::Release { id, result: job_result(fields)? });
    }
    let client = fields.optional("client")?.unwrap_or(0);
    Ok(Message::Request { id, client, operation: operation(&name, fields)? })
}

fn job_result(fields: &mut Fields) -> Result<JobResult, String> {
    let cause = fields.optional("cause")?;
    match fields.optional::<String>("result")?.as_deref() {
        Some("succeeded") => Ok(JobResult::Succeeded),
        Some("failed") | None => Ok(JobResult::Failed { cause }),
        Some("not_started") => Ok(JobResult::NotStarted),
        Some("handed_back") => Ok(JobResult::HandedBack),
        Some(_) => {
            Err(r#"the field "result" must be "succeeded", "failed", "not_started" or "handed_back""#
                .to_owned())
        }
    }
}

/// Rejects an unknown field. Ignoring one could weaken a lock without the client noticing.
fn finish(fields: &Fields) -> Result<(), String> {
    match fields.unread() {
        Some(name) => Err(format!("the field {} is unknown, or does not apply to this request", brief(name))),
        None => Ok(()),
    }
}

/// Quotes a name that the client sent, unless it is too long for a message.
fn brief(name: &str) -> String {
    if name.len() > 100 {
        format!("with a name of {} bytes", name.len())
    } else {
        tenure::internals::quoted(name)
    }
}

fn operation(name: &str, fields: &mut Fields) -> Result<Operation, String> {
    let query = match name {
        "acquire" => return acquire(Primitive::Lock(lock(fields)?), fields),
        "campaign" => {
            return acquire(Primitive::Election { value: value(fields)?, policy: policy(fields)? }, fields);
        }
        "once" => return acquire(Primitive::Job(job(fields)?), fields),
        "run_now" => return acquire(Primitive::RunNow(job(fields)?), fields),
        "next_run" => return acquire(Primitive::NextRun(job(fields)?), fields),
        "validate_schedule" => {
            // A client can send the fields of its `next_run` unchanged.
            let job = job(fields)?;
            for name in ["ttl_ms", "max_hold_ms"] {
                fields.optional::<Duration>(name)?;
            }
            return Ok(Operation::ValidateSchedule(fields.required("key")?, job));
        }
        "check" => return about_lease(LeaseAction::Check, fields),
        "extend" => return about_lease(LeaseAction::Extend(fields.required("ttl_ms")?), fields),
        "downgrade" => return about_lease(LeaseAction::Downgrade, fields),
        "proclaim" => return about_lease(LeaseAction::Proclaim(value(fields)?), fields),
        "ping" => Query::Ping,
        "inspect" => Query::Inspect { key: fields.required("key")? },
        "job_status" => Query::JobStatus { key: fields.required("key")? },
        "list" => Query::List {
            prefix: fields.optional("prefix")?.unwrap_or_default(),
            limit: fields.optional("limit")?.unwrap_or(DEFAULT_LIST_LIMIT),
        },
        "force_release" => {
            Query::ForceRelease { key: fields.required("key")?, owners: fields.optional("owners")? }
        }
        "observe" => Query::Observe { key: fields.required("key")? },
        "prune" => Query::Prune { idle: fields.required("idle_ms")? },
        "take_away" => Query::TakeAway { key: fields.required("key")? },
        "set_available" => Query::SetAvailable(fields.required("available")?),
        _ => return Err(format!("the operation {} is unknown; \"ready\" lists the features", brief(name))),
    };
    Ok(Operation::Query(query))
}

fn about_lease(action: LeaseAction, fields: &mut Fields) -> Result<Operation, String> {
    Ok(Operation::Lease { lease: fields.required("lease")?, action })
}

fn acquire(primitive: Primitive, fields: &mut Fields) -> Result<Operation, String> {
    let request = Acquire {
        key: fields.required("key")?,
        ttl: fields.optional("ttl_ms")?,
        wait: fields.optional("wait_ms")?,
        max_hold: fields.optional("max_hold_ms")?,
        program: nested(fields, "program", program)?,
        primitive,
    };
    if request.max_hold == Some(Duration::ZERO) {
        return Err("the field \"max_hold_ms\" must be greater than zero".to_owned());
    }
    if matches!(request.primitive, Primitive::NextRun(_)) && request.wait.is_some() {
        return Err("\"next_run\" has no \"wait_ms\"; release the request to end its wait".to_owned());
    }
    if let Primitive::Lock(LockFields { retry: Some(_), other_keys, slot, .. }) = &request.primitive
        && (request.wait.is_some() || *slot || !other_keys.is_empty())
    {
        return Err("a retry policy cannot be combined with a wait, a slot or several keys".to_owned());
    }
    Ok(Operation::Acquire(Box::new(request)))
}

/// Reads an optional field that is an object.
fn nested<T>(
    fields: &mut Fields,
    name: &str,
    read: fn(&mut Fields) -> Result<T, String>,
) -> Result<Option<T>, String> {
    let Some(mut inner) = fields.optional::<Fields>(name)? else { return Ok(None) };
    let value = read(&mut inner).and_then(|value| finish(&inner).map(|()| Some(value)));
    value.map_err(|reason| format!("in \"{name}\", {reason}"))
}

fn lock(fields: &mut Fields) -> Result<LockFields, String> {
    let mode = match (fields.flag("shared")?, fields.optional("permits")?, fields.optional("of")?) {
        (false, None, None) => Mode::Exclusive,
        (true, None, None) => Mode::Shared,
        (false, Some(take), Some(of)) => Mode::Permits { take, of },
        (true, ..) => return Err("\"shared\" cannot be combined with \"permits\" or \"of\"".to_owned()),
        (false, ..) => return Err("\"permits\" and \"of\" must be given together".to_owned()),
    };
    let lock = LockFields {
        other_keys: fields.optional("and")?.unwrap_or_default(),
        mode,
        slot: fields.flag("slot")?,
        value: value(fields)?,
        renew: fields.optional("renew")?.unwrap_or(true),
        retry: nested(fields, "retry", retry)?,
        policy: policy(fields)?,
        report_holder: fields.flag("report_holder")?,
    };
    if lock.slot && !lock.other_keys.is_empty() {
        return Err("a slot cannot be combined with several keys".to_owned());
    }
    Ok(lock)
}

fn value(fields: &mut Fields) -> Result<Vec<u8>, String> {
    match (fields.optional::<String>("value")?, fields.optional::<String>("value_base64")?) {
        (text, None) => Ok(text.unwrap_or_default().into_bytes()),
        (None, Some(encoded)) => {
            STANDARD.decode(encoded).map_err(|_| "the field \"value_base64\" must be Base64".to_owned())
        }
        (Some(_), Some(_)) => Err("\"value\" cannot be combined with \"value_base64\"".to_owned()),
    }
}

fn retry(fields: &mut Fields) -> Result<Retry, String> {
    let retry = Retry::new(fields.required("attempts")?, fields.required("interval_ms")?)
        .factor(fields.optional("factor")?.unwrap_or(1))
        .jitter(fields.optional("jitter_percent")?.unwrap_or(0));
    Ok(fields.optional("max_interval_ms")?.map_or(retry, |cap| retry.cap(cap)))
}

fn policy(fields: &mut Fields) -> Result<Option<Policy>, String> {
    nested(fields, "policy", |fields| {
        let outage = match (fields.optional("outage_wait_ms")?, fields.optional("run_without_lock_ms")?) {
            (None, None) => Outage::Fail,
            (Some(limit), None) => Outage::Wait(limit),
            (None, Some(limit)) => Outage::RunWithoutLock(limit),
            (Some(_), Some(_)) => {
                return Err("waiting through an outage excludes running without the lock".to_owned());
            }
        };
        let mut policy = Policy::new().outage(outage);
        if let Some(failures) = fields.optional("breaker_failures")? {
            policy = policy.breaker(failures, fields.required("breaker_pause_ms")?);
        }
        if let Some(limit) = fields.optional("max_waiting")? {
            policy = policy.max_waiters(limit);
        }
        Ok(policy)
    })
}

fn job(fields: &mut Fields) -> Result<JobFields, String> {
    let every = fields.optional("every_ms")?;
    let daily_at = fields.optional("daily_at")?;
    let schedule = match (every, daily_at, fields.optional("schedule")?, fields.optional("tick")?) {
        (Some(period), None, None, None) => Schedule::Every(period),
        (None, Some(time), None, None) => Schedule::DailyAt { time, change_zone: fields.flag("change_tz")? },
        (None, None, Some(schedule), None) => {
            Schedule::Cron { schedule, change_zone: fields.flag("change_tz")? }
        }
        (None, None, None, Some(name)) => Schedule::Tick { name, rewind: fields.flag("rewind")? },
        _ => {
            return Err(
                r#"a job must have exactly one of "every_ms", "daily_at", "schedule" and "tick""#.to_owned()
            );
        }
    };
    let slack = if matches!(schedule, Schedule::Tick { .. }) { None } else { fields.optional("slack_ms")? };
    let retries = fields.optional("retries")?.unwrap_or(0);
    let retry_failed = fields.flag("retry_failed")?;
    let catch_up = fields.optional("catch_up_ms")?;
    Ok(JobFields {
        schedule,
        slack,
        catch_up,
        retries,
        retry_failed,
        keep_for: fields.optional("keep_for_ms")?,
    })
}

fn program(fields: &mut Fields) -> Result<ProgramFields, String> {
    let signal = match fields.optional::<String>("signal")? {
        Some(name) => parse_signal(&name).map_err(|reason| format!("the field \"signal\" {reason}"))?,
        None => Signal::TERM,
    };
    Ok(ProgramFields { pid: fields.required("pid")?, signal, grace: fields.optional("grace_ms")? })
}
