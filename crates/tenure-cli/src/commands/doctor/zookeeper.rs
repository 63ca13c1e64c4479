//! Checks ZooKeeper through its four-letter commands and a session.

use std::time::Duration;

use tenure::internals::Url;
use tenure_lab::raw::zookeeper::{Zk, word_over};

use super::Result;
use super::check::Check;
use super::finding::{Finding, Level, NEAR_LIMIT};
use super::server::{Server, Stream};
use super::settings::Settings;

/// The release series that the tests run on.
const TESTED: [&str; 2] = ["3.8", "3.9"];
/// The size of a probe request. It fits the default `jute.maxbuffer`, and is rejected if that limit was lowered.
const PROBE_BYTES: usize = 1_000_000;
/// A directory has 2^31 sequence numbers, and the engine rejects locks after this many have been used.
const MAX_ENTRIES: f64 = 2e9;
/// How many directories are inspected.
const MAX_INSPECTED_DIRECTORIES: usize = 1000;
/// Recently used locks would not leave this many empty directories behind.
const EMPTY_DIRECTORY_LIMIT: usize = 900;

pub(super) fn examine(url: &str) -> Result<Vec<Finding>> {
    let url = Url::read(url)?;
    let mut findings = vec![Finding::tls(&url, "Use TLS (zks://), or a private network.")];
    let server_count = url.servers(2181)?.len();
    let mut reached = None;
    for server in Server::all_of(&url, 2181)? {
        let found = match word(&server, "srvr") {
            Ok(reply) => {
                let found = check_server(&server, &reply, server_count);
                reached = reached.or(Some(server.clone()));
                found
            }
            Err(error) => vec![Finding::unreachable(error)],
        };
        findings.extend(found.into_iter().map(|finding| finding.on_server(&server, server_count)));
    }
    if let Some(server) = reached {
        findings.push(check_max_buffer(&server)?);
        // A user without read access gets no findings about directories.
        findings.extend(
            check_directories(&server, &format!("/{}", url.path.trim_matches('/'))).unwrap_or_default(),
        );
    }
    Ok(findings)
}

fn word(server: &Server<'_>, word: &str) -> Result<String> {
    Ok(word_over(server.connect()?, word)?)
}

fn session(server: &Server<'_>) -> Result<Zk<Box<dyn Stream>>> {
    Ok(Zk::begin(server.connect()?, Duration::from_secs(10))?)
}

fn check_server(server: &Server<'_>, reply: &str, server_count: usize) -> Vec<Finding> {
    let reply = Settings::parse(reply, ':');
    let version =
        reply.0.get("Zookeeper version").and_then(|text| text.split(['-', ',']).next()).unwrap_or("?");
    let numbers: Vec<u32> = version.split('.').filter_map(|number| number.parse().ok()).collect();
    let mut found = vec![match numbers[..] {
        [3, ..5, ..] | [3, 5, ..3] => Level::Warning.finding(
            Check::Version,
            version,
            "Container nodes require 3.5.3, so the directories of locks are never removed.",
            "Upgrade to 3.8 or later.",
        ),
        _ => Finding::version(version, &TESTED),
    }];
    if reply.text("Mode") == "standalone" && server_count <= 1 {
        found.push(Level::Warning.finding(
            Check::Servers,
            "1, in standalone mode",
            "If this server fails, no lock can be acquired, and holders lose their locks.",
            "Run three servers on separate machines, and list all of them in the URL.",
        ));
    }
    found.push(check_sessions(&word(server, "conf").unwrap_or_default()));
    found
}

/// Checks the bounds of the session timeout, which limit the TTL.
fn check_sessions(conf: &str) -> Finding {
    let conf = Settings::parse(conf, '=');
    let bounds = ["tickTime", "minSessionTimeout", "maxSessionTimeout"].map(|name| conf.get::<u64>(name));
    let [Some(tick), Some(min_timeout), Some(most)] = bounds else {
        return Level::Note.finding(
            Check::Sessions,
            "the server does not report the bounds of its session timeout",
            "These bounds limit the TTL of locks.",
            "Enable the conf command: 4lw.commands.whitelist=srvr,conf",
        );
    };
    let found = format!("from {:?} to {:?}", Duration::from_millis(min_timeout), Duration::from_millis(most));
    if min_timeout < tick * 2 {
        Level::Error.finding(
            Check::Sessions,
            format!("{found}, with ticks of {tick} ms"),
            "Tenure assumes that a tick is half of the minimum session timeout, so holders overestimate \
             how long their leases are valid.",
            "Set minSessionTimeout to at least two ticks.",
        )
    } else {
        Finding::ok(Check::Sessions, found)
    }
}

/// Probes `jute.maxbuffer` by requesting a nonexistent node with a long name.
fn check_max_buffer(server: &Server<'_>) -> Result<Finding> {
    let mut zk = session(server)?;
    let name = format!("/{}", "x".repeat(PROBE_BYTES));
    Ok(match zk.node(&name) {
        Ok(_) => Finding::ok(Check::JuteMaxBuffer, "1 MB or more"),
        Err(_) => Level::Warning.finding(
            Check::JuteMaxBuffer,
            "less than 1 MB",
            "The queue of a key with many waiters cannot be listed, so its locks stall.",
            "Restore the default of jute.maxbuffer.",
        ),
    })
}

fn check_directories(server: &Server<'_>, path: &str) -> Result<Vec<Finding>> {
    let mut zk = session(server)?;
    let mut most = 0.0;
    let mut busiest = String::new();
    let mut empty = 0;
    let mut seen = 0;
    for name in zk.children(path)?.into_iter().take(MAX_INSPECTED_DIRECTORIES) {
        let node = match zk.node(&format!("{}/{name}", path.trim_end_matches('/'))) {
            // The node belongs to another application.
            Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => None,
            node => node?,
        };
        let Some(node) = node else { continue };
        seen += 1;
        empty += usize::from(node.children == 0 && node.changes > 0);
        let entries = f64::from(node.entries());
        if entries > most {
            most = entries;
            busiest = name;
        }
    }
    let numbers = match most / MAX_ENTRIES {
        NEAR_LIMIT.. => Level::Warning.finding(
            Check::SequenceNumbers,
            format!("{busiest:?} has had {most} entries"),
            "After two billion entries, the sequence numbers are exhausted and the key cannot be locked.",
            "Delete that directory while no client uses it.",
        ),
        _ => Finding::ok(
            Check::SequenceNumbers,
            format!(
                "at most {most} of two billion sequence numbers are used in {seen} inspected directories"
            ),
        ),
    };
    let removed = Level::Warning.finding(
        Check::ContainerNodes,
        format!("{empty} of {seen} directories are empty"),
        "The servers should remove a directory one minute after its last use. Leftover directories use \
         memory on every server.",
        "Check znode.container.checkIntervalMs, and that all servers run 3.5.3 or later.",
    );
    Ok(vec![numbers, removed.unless(empty < EMPTY_DIRECTORY_LIMIT)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sessions_that_are_shorter_than_two_ticks_are_found() {
        let reply = |min_timeout: u32| {
            format!(
                "clientPort=2181\ntickTime=2000\nmaxClientCnxns=60\nminSessionTimeout={min_timeout}\nmaxSessionTimeout=40000\n"
            )
        };
        assert_eq!(check_sessions(&reply(4000)).level, Level::Ok);
        assert_eq!(check_sessions(&reply(2000)).level, Level::Error);
        assert_eq!(
            check_sessions("conf is not executed because it is not in the whitelist.").level,
            Level::Note
        );
    }
}
