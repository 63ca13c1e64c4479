//! Checks etcd through its JSON gateway.

use std::time::{Duration, Instant, SystemTime};

use serde_json::{Value, json};
use tenure::internals::{Url, revokes_renewed_leases};
use tenure::{ErrorKind, Key, Tenure};
use tenure_lab::raw::http::{Reply, Request};

use super::check::Check;
use super::finding::{Finding, Level};
use super::server::Server;
use super::settings::Settings;
use super::{Result, blocking};

/// A longer reply is cut off. The longest real one, the metrics, has a few hundred kilobytes.
const MAX_REPLY_BYTES: u64 = 16 << 20;

/// The quota counts as nearly exhausted above this fraction.
const QUOTA_WARNING_FRACTION: f64 = 0.8;
/// etcd's default storage quota, in bytes.
const DEFAULT_QUOTA: f64 = 2.0 * 1024.0 * 1024.0 * 1024.0;
/// A disk whose mean fsync takes longer, in seconds, makes members miss heartbeats.
const SLOW_FSYNC_SECONDS: f64 = 0.1;
/// Clocks that are known to differ by more than this shift the runs of a job noticeably.
const MAX_CLOCK_DIFFERENCE: Duration = Duration::from_secs(1);
const TLS_ADVICE: &str = "Use TLS (etcds://), or a private network.";

/// The release series that the tests run on.
const TESTED: [&str; 3] = ["3.4", "3.6", "3.7"];

/// A member, accessed over HTTP.
struct Member<'a> {
    server: Server<'a>,
    token: Option<String>,
}

/// The `Date` header of a member's reply, which has whole seconds.
#[derive(Clone, Copy)]
struct ClockSample {
    date: SystemTime,
    sent: Instant,
    received: Instant,
}

pub(super) async fn examine(url: &str, tenure: &Tenure) -> Result<Vec<Finding>> {
    match tenure.time_of_store(&Key::new("tenure-doctor")?).await {
        // The other checks need HTTP too, and would report the members as unreachable.
        Err(error) if error.kind() == ErrorKind::Unsupported => {
            let no_clock = Level::Note.finding(
                Check::Clock,
                "the members do not answer GET /version on the ports in the URL",
                "Daily and periodic jobs are rejected, and the members' settings were not checked. Locks and \
                 jobs with a tick work.",
                "Use ticks, or list a member that was started without --listen-client-http-urls.",
            );
            Ok(vec![Finding::tls(&Url::read(url)?, TLS_ADVICE), no_clock])
        }
        _ => blocking(url, examine_members).await,
    }
}

fn examine_members(url: &str) -> Result<Vec<Finding>> {
    let url = Url::read(url)?;
    let mut findings = vec![Finding::tls(&url, TLS_ADVICE)];
    let mut reachable = Vec::new();
    for server in Server::all_of(&url, 2379)? {
        match Member::open(server.clone())
            .and_then(|member| Ok((member.post("maintenance/status", &json!({}))?, member)))
        {
            Ok(answer) => reachable.push(answer),
            Err(error) => findings.push(Finding::unreachable(format!("{server}: {error}"))),
        }
    }
    // A learner rejects all requests about the cluster.
    if let Some((_, voter)) = reachable.iter().find(|(status, _)| !is_learner(status)) {
        findings.extend(check_cluster(voter)?);
    } else if !reachable.is_empty() {
        findings.push(Level::Note.finding(
            Check::Members,
            "only learners have answered",
            "The number of members, the alarms and the minimum TTL were not checked.",
            "List the address of a voting member in the URL.",
        ));
    }
    let clocks: Vec<ClockSample> = reachable.iter().filter_map(|(_, member)| member.clock().ok()).collect();
    findings.extend(check_clocks(&clocks));
    for (status, member) in &reachable {
        let mut found = check_member(status);
        found.extend(check_metrics(
            &Settings::parse(&member.get("/metrics").map(|reply| reply.body).unwrap_or_default(), ' '),
            status,
        ));
        findings.extend(found.into_iter().map(|finding| finding.on_server(&member.server, reachable.len())));
    }
    Ok(findings)
}

impl<'a> Member<'a> {
    fn open(server: Server<'a>) -> Result<Member<'a>> {
        let url = server.url;
        let mut member = Member { server, token: None };
        if let Some(password) = &url.password {
            let login = json!({ "name": url.user, "password": password });
            let reply = member.post("auth/authenticate", &login)?;
            member.token = reply["token"].as_str().map(str::to_owned);
        }
        Ok(member)
    }

    fn post(&self, method: &str, body: &Value) -> Result<Value> {
        let mut request = Request::new("POST", &format!("/v3/{method}"))
            .header("Content-Type", "application/json")
            .body(body.to_string());
        // etcd rejects an empty token, even if it needs none.
        if let Some(token) = &self.token {
            request = request.header("Authorization", token);
        }
        parse_reply(&self.send(request)?)
    }

    fn get(&self, path: &str) -> Result<Reply> {
        self.send(Request::new("GET", path))
    }

    fn clock(&self) -> Result<ClockSample> {
        let sent = Instant::now();
        let reply = self.get("/version")?;
        let date = reply.header("Date").ok_or("no Date header")?;
        Ok(ClockSample { date: httpdate::parse_http_date(date)?, sent, received: Instant::now() })
    }

    fn send(&self, request: Request) -> Result<Reply> {
        let request = request.header("Host", &self.server).max_reply_bytes(MAX_REPLY_BYTES);
        Ok(request.send(self.server.connect()?)?)
    }
}

/// The gateway omits empty fields, so an error that passed for a result would look like a cluster without alarms.
fn parse_reply(reply: &Reply) -> Result<Value> {
    let body: Value = serde_json::from_str(&reply.body)?;
    match reply.status {
        200 => Ok(body),
        _ => Err(body["message"].as_str().unwrap_or(&reply.body).into()),
    }
}

/// Reads a member's status, or its entry in the list of members.
fn is_learner(member: &Value) -> bool {
    member["isLearner"] == true
}

fn check_cluster(member: &Member<'_>) -> Result<Vec<Finding>> {
    let reply = member.post("cluster/member/list", &json!({}))?;
    // A learner does not vote, so it adds no fault tolerance.
    let count =
        reply["members"].as_array().into_iter().flatten().filter(|member| !is_learner(member)).count();
    let members = match count {
        1 => Level::Warning.finding(
            Check::Members,
            "1",
            "If this member fails, no lock can be acquired, and holders lose their locks.",
            "Run three members on separate machines.",
        ),
        even if even % 2 == 0 => Level::Note.finding(
            Check::Members,
            even,
            "An even number of members tolerates no more failures than one member fewer.",
            "Add or remove one member.",
        ),
        odd => Finding::ok(Check::Members, format!("{odd}, of which {} may fail", odd / 2)),
    };
    let alarms = member.post("maintenance/alarm", &json!({ "action": "GET" }))?;
    let alarms: Vec<&str> = alarms["alarms"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|alarm| alarm["alarm"].as_str())
        .collect();
    let alarm = match alarms[..] {
        [] => Finding::ok(Check::Alarms, "none"),
        _ => Level::Error.finding(
            Check::Alarms,
            alarms.join(", "),
            "With NOSPACE, no lock is granted. With CORRUPT, the members' data has diverged.",
            "For NOSPACE, compact, defragment and run `etcdctl alarm disarm`. For CORRUPT, replace the \
             member.",
        ),
    };
    let mut findings = vec![members, alarm];
    // A full store grants no lease.
    if !alarms.contains(&"NOSPACE") {
        findings.push(shortest_lease(member)?);
    }
    Ok(findings)
}

/// Compares the members' clocks with each other. The local wall clock plays no part.
fn check_clocks(samples: &[ClockSample]) -> Option<Finding> {
    let now = samples.last()?.received;
    let at_least = |sample: &ClockSample| sample.date + (now - sample.received);
    let at_most = |sample: &ClockSample| sample.date + Duration::from_secs(1) + (now - sample.sent);
    let fastest = samples.iter().map(at_least).max()?;
    let slowest = samples.iter().map(at_most).min()?;
    let difference = fastest.duration_since(slowest).unwrap_or_default();
    Some(if difference > MAX_CLOCK_DIFFERENCE {
        Level::Warning.finding(
            Check::Clock,
            format!("the members' clocks differ by at least {} s", difference.as_secs()),
            "A daily or periodic job may run too early or too late by that much. Locks are not affected.",
            "Synchronize the members' clocks, for example with NTP.",
        )
    } else if samples.len() == 1 {
        Finding::ok(Check::Clock, "the member reports its time, which daily and periodic jobs need")
    } else {
        Finding::ok(Check::Clock, "the members' clocks agree, as daily and periodic jobs require")
    })
}

/// Requests a lease of one second, to see the minimum TTL to which etcd raises it.
fn shortest_lease(member: &Member<'_>) -> Result<Finding> {
    let lease = member.post("lease/grant", &json!({ "TTL": "1" }))?;
    let seconds = lease["TTL"].as_str().unwrap_or("?").to_owned();
    member.post("lease/revoke", &json!({ "ID": lease["ID"] }))?;
    Ok(Finding::ok(
        Check::Leases,
        format!("the minimum TTL is {seconds} s, as determined by --election-timeout"),
    ))
}

fn check_member(status: &Value) -> Vec<Finding> {
    let mut found = vec![check_version(status["version"].as_str().unwrap_or("?"))];
    if status["leader"].as_str().is_none_or(|leader| leader == "0") {
        found.push(Level::Error.finding(
            Check::Leader,
            "none",
            "Without a leader, no lock is granted or renewed.",
            "Check that a majority of the members is running and connected.",
        ));
    }
    found
}

fn check_version(version: &str) -> Finding {
    if !revokes_renewed_leases(version) {
        return Finding::version(version, &TESTED);
    }
    Level::Warning.finding(
        Check::Version,
        version,
        "In a cluster of several members, a stalled leader may revoke renewed leases, so that two clients hold a \
         lock. Clients acquire no lock there, unless their URL has accept=lease-revocation.",
        "Upgrade to 3.4.38, 3.5.23, 3.6.5 or later.",
    )
}

fn check_quota(metrics: &Settings, status: &Value) -> Finding {
    let why = "When the quota is exhausted, no lock is granted.";
    let quota = metrics.get::<f64>("etcd_server_quota_backend_bytes");
    let size = status["dbSize"].as_str().and_then(|size| size.parse::<f64>().ok());
    let used = size.unwrap_or(0.0) / quota.filter(|quota| *quota > 0.0).unwrap_or(DEFAULT_QUOTA);
    let has_room = used < QUOTA_WARNING_FRACTION;
    if has_room && (quota.is_none() || size.is_none()) {
        let advice = "Compare the size in `etcdctl endpoint status` with --quota-backend-bytes.";
        return Level::Note.finding(
            Check::Quota,
            "the member does not report its quota or its size",
            why,
            advice,
        );
    }
    let advice = "Set --auto-compaction-retention, defragment, or raise --quota-backend-bytes.";
    Level::Warning
        .finding(Check::Quota, format!("{:.0}% of the quota is used", used * 100.0), why, advice)
        .unless(has_room)
}

/// Findings from a member's Prometheus metrics. The endpoint may be disabled.
fn check_metrics(metrics: &Settings, status: &Value) -> Vec<Finding> {
    let mut found = vec![check_quota(metrics, status)];
    let syncs = |part| metrics.get::<f64>(&format!("etcd_disk_wal_fsync_duration_seconds_{part}"));
    if let (Some(sum), Some(count)) = (syncs("sum"), syncs("count")) {
        let mean = Duration::try_from_secs_f64(sum / count.max(1.0)).unwrap_or_default();
        let disk = Level::Warning.finding(
            Check::Disk,
            format!("an fsync takes {mean:.1?} on average"),
            "Members miss heartbeats and hold repeated elections, during which no lock is granted or \
             renewed.",
            "Give etcd a dedicated SSD.",
        );
        found.push(disk.unless(mean.as_secs_f64() < SLOW_FSYNC_SECONDS));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clocks_differ_only_if_slow_replies_cannot_explain_their_dates() {
        let start = Instant::now();
        let sample = |date, sent, received| ClockSample {
            date: SystemTime::UNIX_EPOCH + Duration::from_secs(date),
            sent: start + Duration::from_secs(sent),
            received: start + Duration::from_secs(received),
        };
        for (second, level) in [
            (sample(101, 0, 0), Level::Ok),
            (sample(104, 0, 4), Level::Ok),
            (sample(104, 4, 4), Level::Ok),
            (sample(104, 0, 0), Level::Warning),
            (sample(100, 4, 4), Level::Warning),
        ] {
            assert_eq!(check_clocks(&[sample(100, 0, 0), second]).unwrap().level, level);
        }
    }

    #[test]
    fn an_unknown_quota_is_not_approved() {
        for (metrics, size, level) in [
            ("etcd_server_quota_backend_bytes 1e+06", "1000", Level::Ok),
            ("etcd_server_quota_backend_bytes 1e+06", "", Level::Note),
            ("", "1000", Level::Note),
            ("", "2000000000", Level::Warning),
        ] {
            let found = check_metrics(&Settings::parse(metrics, ' '), &json!({ "dbSize": size }));
            assert_eq!(found[0].level, level, "{metrics}, {size}");
        }
    }

    #[test]
    fn a_rejected_request_is_not_an_empty_result() {
        let body = json!({ "code": 7, "message": "permission denied" }).to_string();
        let error = parse_reply(&Reply { status: 403, head: String::new(), body }).unwrap_err();
        assert_eq!(error.to_string(), "permission denied");
    }

    #[test]
    fn unsafe_and_untested_versions_are_reported() {
        for (version, level) in [
            ("3.4.23", Level::Warning),
            ("3.4.38", Level::Ok),
            ("3.5.23", Level::Note),
            ("3.6.4", Level::Warning),
            ("3.7.4", Level::Ok),
            ("3.70.0", Level::Note),
        ] {
            assert_eq!(check_version(version).level, level, "{version}");
        }
    }
}
