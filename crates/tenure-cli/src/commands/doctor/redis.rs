//! Checks Redis: a single server, a Sentinel deployment, a cluster or Redlock servers.

use std::time::{Duration, Instant};

use tenure::internals::Url;
use tenure_lab::raw::redis::{Raw, Value};

use super::check::Check;
use super::clock::{Reading, check_skew};
use super::finding::{Finding, Level, NEAR_LIMIT};
use super::server::{Server, Stream, UNIX_SCHEME};
use super::settings::Settings;
use super::{Result, neighbors};

/// The release series that the tests run on. A test compares them with `docs/reference/limits.md`.
const TESTED: [(&str, &str); 7] = [
    ("Redis", "6.0"),
    ("Redis", "6.2"),
    ("Redis", "7.0"),
    ("Redis", "7.2"),
    ("Redis", "8.0"),
    ("Valkey", "8.1"),
    ("Valkey", "9.1"),
];

/// How often a primary's clock is read for the comparison. The fastest reply gives the tightest bounds.
const SKEW_READINGS: usize = 3;

/// The topology of the deployment.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Topology {
    /// One server, or one with replicas.
    Standalone,
    Sentinel,
    Cluster,
    /// Independent servers, of which a majority grants a lock.
    Redlock,
}

type Connection = Raw<Box<dyn Stream>>;

/// A reachable server, with its `INFO` and its settings.
struct Node<'a> {
    server: Server<'a>,
    connection: Connection,
    info: Settings,
    /// Empty if the user may not run `CONFIG GET`.
    config: Settings,
}

/// The primaries of a cluster.
#[derive(Default)]
struct Primaries<'a> {
    serving: Vec<Server<'a>>,
    /// They hold no locks, but are the likely targets of the next migration.
    without_slots: Vec<Server<'a>>,
}

/// A primary in the reply to `CLUSTER NODES`.
#[derive(Debug, PartialEq, Eq)]
struct Primary {
    host: String,
    port: u16,
    has_slots: bool,
}

pub(super) fn examine(url: &str) -> Result<Vec<Finding>> {
    let url = Url::read(url)?;
    if url.scheme == UNIX_SCHEME {
        let node = Node::open(&Server { host: url.path.clone(), port: 0, url: &url })?;
        return Ok(check_nodes(vec![node], Topology::Standalone, &url));
    }
    let topology = match url.scheme.as_str() {
        "redis+sentinel" | "rediss+sentinel" => Topology::Sentinel,
        "redis+cluster" | "rediss+cluster" => Topology::Cluster,
        "redlock" | "redlocks" => Topology::Redlock,
        _ => Topology::Standalone,
    };
    let mut findings = vec![check_transport(&url)];
    let mut without_slots = Vec::new();
    let servers = match topology {
        Topology::Standalone | Topology::Redlock => Server::all_of(&url, 6379)?,
        Topology::Sentinel => vec![primary(&url, &mut findings)?],
        Topology::Cluster => {
            let primaries = primaries(&url, &mut findings)?;
            without_slots = primaries.without_slots;
            primaries.serving
        }
    };
    if topology == Topology::Redlock {
        findings.push(check_voters(&url.servers(6379)?));
    }
    let mut nodes = Vec::new();
    for server in servers {
        match Node::open(&server) {
            Ok(node) => nodes.push(node),
            Err(error) => findings.push(Finding::unreachable(format!("{server}: {error}"))),
        }
    }
    if topology == Topology::Cluster {
        findings.extend(compare_clocks(&mut nodes, &without_slots));
    }
    findings.extend(check_nodes(nodes, topology, &url));
    Ok(findings)
}

/// Compares the clocks of all primaries that reply, and names the others.
fn compare_clocks<'a>(serving: &mut [Node<'a>], without_slots: &[Server<'a>]) -> Vec<Finding> {
    let unread = |server: &Server<'_>, error| {
        Level::Note.finding(
            Check::ClockSkew,
            format!("the clock of {server} could not be read: {error}"),
            "The clocks of the primaries must agree when a slot migrates, and this one was not compared.",
            "Check that the server is reachable, and that the user may run TIME on it.",
        )
    };
    let mut findings = Vec::new();
    // All connections are opened first, so that the readings are close in time.
    let open = |server| Node::open(server).map_err(|error| findings.push(unread(server, error))).ok();
    let mut empty: Vec<Node<'a>> = without_slots.iter().filter_map(open).collect();
    let mut readings = Vec::new();
    for node in serving.iter_mut().chain(&mut empty) {
        match (0..SKEW_READINGS).map(|_| node.clock()).collect::<Result<Vec<_>>>() {
            Ok(all) => {
                let fastest = all.into_iter().min_by_key(Reading::latency);
                readings.extend(fastest.map(|reading| (node.server.to_string(), reading)));
            }
            Err(error) => findings.push(unread(&node.server, error)),
        }
    }
    findings.extend(check_skew(&readings));
    findings
}

fn connect(server: &Server<'_>, user: Option<&str>, password: Option<&str>) -> Result<Connection> {
    let mut connection = Raw::over(server.connect()?);
    match (user.filter(|user| !user.is_empty()), password) {
        (Some(user), Some(password)) => drop(connection.demand(&["AUTH", user, password])?),
        (None, Some(password)) => drop(connection.demand(&["AUTH", password])?),
        (_, None) => {}
    }
    Ok(connection)
}

/// Parses a reply of alternating names and values.
fn pairs(reply: Value) -> Settings {
    Settings(reply.texts().as_chunks().0.iter().map(|[name, value]| (name.clone(), value.clone())).collect())
}

/// Calls `ask` for each server in turn, until one succeeds. Fails with the last error.
fn first_success<'a, T>(servers: Vec<Server<'a>>, ask: impl Fn(&Server<'a>) -> Result<T>) -> Result<T> {
    let (first, others) = servers.split_first().ok_or("the URL names no server")?;
    others.iter().fold(ask(first), |answer, server| answer.or_else(|_| ask(server)))
}

impl<'a> Node<'a> {
    fn open(server: &Server<'a>) -> Result<Node<'a>> {
        let mut connection = connect(server, Some(&server.url.user), server.url.password.as_deref())?;
        let info =
            Settings::parse(&connection.demand(&["INFO", "everything"])?.text().unwrap_or_default(), ':');
        let config = pairs(connection.ask(&["CONFIG", "GET", "*"])?);
        Ok(Node { server: server.clone(), connection, info, config })
    }

    fn clock(&mut self) -> Result<Reading> {
        let sent = Instant::now();
        // Redis sends two strings, Dragonfly two integers.
        let text = |part: Value| part.int().map(|number| number.to_string()).or_else(|| part.text());
        let reply: Vec<String> = match self.connection.demand(&["TIME"])? {
            Value::List(parts) => parts.into_iter().filter_map(text).collect(),
            _ => Vec::new(),
        };
        let [seconds, micros] = &reply[..] else { return Err("the reply to TIME is not two numbers".into()) };
        let time = Duration::from_secs(seconds.parse()?) + Duration::from_micros(micros.parse()?);
        Ok(Reading::new(sent, time))
    }
}

/// Checks each node. If there are several, each finding names its node.
fn check_nodes(mut nodes: Vec<Node<'_>>, topology: Topology, url: &Url) -> Vec<Finding> {
    let before: Vec<_> = nodes.iter_mut().map(|node| node.clock().ok()).collect();
    let node_count = nodes.len();
    let mut findings = Vec::new();
    for (node, before) in nodes.iter_mut().zip(before) {
        let mut found = vec![
            check_version(node, topology),
            check_eviction(node, url),
            check_persistence(node, topology),
            Finding::connections(
                node.info.get("connected_clients"),
                node.info.get("maxclients").or_else(|| node.config.get("maxclients")),
                "Raise maxclients, or find out which client leaves connections open.",
            ),
        ];
        found.extend(check_writes(node));
        found.extend(check_replicas(node, topology, url));
        // A Redlock server detects that it has lost its data.
        if topology != Topology::Redlock {
            found.extend(neighbors::check(&mut node.connection, url));
        }
        if let Some(before) = before {
            std::thread::sleep(before.wait());
            found.extend(node.clock().ok().map(|after| before.compare(&after)));
        }
        findings.extend(found.into_iter().map(|finding| finding.on_server(&node.server, node_count)));
    }
    findings
}

fn check_transport(url: &Url) -> Finding {
    if url.is_secure().unwrap_or(false) && url.password.is_none() && !url.is_local() {
        return Level::Warning.finding(
            Check::ConnectionSecurity,
            "the server requires no password",
            "Any client that can reach the server can release locks.",
            "Create a dedicated user for the clients (ACL SETUSER).",
        );
    }
    Finding::tls(url, "Use TLS (rediss://), or a private network.")
}

fn check_version(node: &Node<'_>, topology: Topology) -> Finding {
    // Valkey also reports the Redis version that it is compatible with.
    let redis_version = node.info.text("redis_version");
    let valkey_version = node.info.text("valkey_version");
    let found =
        if valkey_version.is_empty() { redis_version.to_owned() } else { format!("Valkey {valkey_version}") };
    let (product, version) =
        if valkey_version.is_empty() { ("Redis", redis_version) } else { ("Valkey", valkey_version) };
    let is_tested =
        |(name, tested): &(&str, &str)| product == *name && version.starts_with(&format!("{tested}."));
    let major = redis_version.split('.').next().and_then(|major| major.parse().ok()).unwrap_or(0);
    match major {
        ..7 if topology == Topology::Cluster => Level::Error.finding(
            Check::Version,
            found,
            "Waiters are notified through sharded Pub/Sub, which requires Redis 7.0.",
            "Upgrade to Redis 7.0 or later.",
        ),
        _ => Level::Note
            .finding(
                Check::Version,
                found,
                "Tenure is not tested with this version.",
                "Use a tested version, or test this one with `tenure torture`.",
            )
            .unless(TESTED.iter().any(is_tested)),
    }
}

fn check_eviction(node: &Node<'_>, url: &Url) -> Finding {
    let limit = node.info.get::<f64>("maxmemory");
    let policy = node.info.text("maxmemory_policy");
    let advice = "Set maxmemory-policy noeviction, or use a dedicated server for locks.";
    match (policy, limit) {
        (_, Some(0.0)) => Finding::ok(Check::Eviction, "memory has no limit, so nothing is evicted"),
        ("noeviction", _) => match limit.map(|limit| node.info.number("used_memory") / limit) {
            Some(used @ NEAR_LIMIT..) => Level::Warning.finding(
                Check::Eviction,
                format!("{:.0}% of maxmemory is used", used * 100.0),
                "When memory is full, no lock is granted.",
                "Raise maxmemory, or use a dedicated server for locks.",
            ),
            _ => Finding::ok(Check::Eviction, "noeviction"),
        },
        ("", _) => Level::Warning.finding(
            Check::Eviction,
            "the server does not report its maxmemory-policy",
            "When memory is full, the server may evict held locks, and other clients can then acquire them.",
            advice,
        ),
        _ if matches!(url.accepts("eviction"), Ok(true)) => Level::Warning.finding(
            Check::Eviction,
            format!("maxmemory-policy is {policy}, which the URL accepts"),
            "When memory is full, the server evicts held locks, and other clients can then acquire them.",
            advice,
        ),
        _ => Level::Error.finding(
            Check::Eviction,
            format!("maxmemory-policy is {policy}"),
            "When memory is full, the server evicts held locks, so clients take none without accept=eviction.",
            advice,
        ),
    }
}

/// Checks whether locks survive a restart.
fn check_persistence(node: &Node<'_>, topology: Topology) -> Finding {
    let has_append_only_file = node.info.text("aof_enabled") == "1";
    let fsync_policy = node.config.text("appendfsync");
    if has_append_only_file && fsync_policy == "always" {
        return Finding::ok(Check::Persistence, "appendonly, appendfsync always");
    }
    if topology == Topology::Redlock {
        return Finding::ok(
            Check::Persistence,
            "a server that lost its last writes is detected, and does not vote for max_ttl",
        );
    }
    if has_append_only_file {
        return Level::Note.finding(
            Check::Persistence,
            format!(
                "appendonly, appendfsync {}",
                if fsync_policy.is_empty() { "unknown" } else { fsync_policy }
            ),
            "If the machine fails, the locks and run records of the last second may be lost.",
            "Set appendfsync always if that is unacceptable. In any case, check the fencing token at the \
             resource.",
        );
    }
    Level::Warning.finding(
        Check::Persistence,
        "appendonly is off",
        "A restart can lose all locks and run records, so holders must stop, and ticks and periods can repeat.",
        "Set appendonly yes, and check the fencing token at the resource.",
    )
}

fn check_writes(node: &Node<'_>) -> Vec<Finding> {
    let failed = |name| !matches!(node.info.text(name), "ok" | "");
    let mut found = Vec::new();
    if failed("aof_last_write_status")
        || (failed("rdb_last_bgsave_status") && node.config.text("stop-writes-on-bgsave-error") != "no")
    {
        found.push(Level::Error.finding(
            Check::Writes,
            "the server's last attempt to save its data failed",
            "The server rejects writes, so no lock is granted.",
            "Check the server's log and disk.",
        ));
    }
    if node.config.text("replica-read-only") == "no" {
        found.push(Level::Warning.finding(
            Check::Writes,
            "replica-read-only is no",
            "After a demotion, this server keeps granting locks to connected clients for a few seconds.",
            "Set replica-read-only yes.",
        ));
    }
    if node.info.text("role") == "slave" {
        found.push(Finding::replica("Connect to the primary, or to its Sentinels (redis+sentinel://)."));
    }
    found
}

/// Checks whether a failover can lose locks, or is impossible for lack of replicas.
fn check_replicas(node: &Node<'_>, topology: Topology, url: &Url) -> Option<Finding> {
    let count = node.info.number("connected_slaves");
    let awaited = url.parameter("min_replicas").and_then(|count| count.parse().ok()).unwrap_or(0.0);
    let required = node.config.number("min-replicas-to-write").max(awaited);
    let is_count_known = !node.info.text("connected_slaves").is_empty();
    let has_replicas = count > 0.0;
    match topology {
        Topology::Redlock if has_replicas => Some(Level::Warning.finding(
            Check::Replicas,
            count,
            "A promoted replica may vote again without knowing which locks were granted.",
            "Run Redlock servers without replicas.",
        )),
        _ if is_count_known && count < required => Some(Finding::missing_replicas(count, required)),
        _ if has_replicas && awaited > 0.0 => {
            Some(Finding::ok(Check::Replicas, format!("{count}; acquisitions wait for replication")))
        }
        _ if has_replicas => Some(Level::Warning.finding(
            Check::Replicas,
            format!("{count}, and acquisitions do not wait for replication"),
            "A promoted replica may lack the latest locks, and holders that cannot reach it find out too late.",
            "Add min_replicas=1 to the URL, and check the fencing token at the resource.",
        )),
        Topology::Sentinel | Topology::Cluster => Some(Level::Warning.finding(
            Check::Replicas,
            "none",
            "No replica can take over if this server fails.",
            "Add a replica.",
        )),
        Topology::Standalone | Topology::Redlock => None,
    }
}

/// Asks the Sentinels for the primary, and checks their number and quorum.
fn primary<'a>(url: &'a Url, findings: &mut Vec<Finding>) -> Result<Server<'a>> {
    let master = url.parameter("master").ok_or("the URL names no master")?;
    let reply = first_success(Server::all_of(url, 26379)?, |server| {
        let mut sentinel =
            connect(server, url.parameter("sentinel_user"), url.parameter("sentinel_password"))?;
        Ok(pairs(sentinel.demand(&["SENTINEL", "MASTER", master])?))
    })?;
    let number = |name: &str| reply.get::<u32>(name).unwrap_or(0);
    let all = number("num-other-sentinels") + 1;
    let quorum = number("quorum");
    findings.push(match all {
        3.. if quorum * 2 > all => Finding::ok(Check::Sentinels, format!("{all}, with a quorum of {quorum}")),
        3.. => Level::Warning.finding(
            Check::Sentinels,
            format!("the quorum is {quorum} of {all}"),
            "A partitioned minority of Sentinels can declare a healthy primary down.",
            "Set the quorum to a majority.",
        ),
        _ => Level::Warning.finding(
            Check::Sentinels,
            all,
            "If one Sentinel fails, no failover is possible.",
            "Run three Sentinels on separate machines.",
        ),
    });
    Ok(Server { host: reply.text("ip").to_owned(), port: u16::try_from(number("port"))?, url })
}

/// Asks a cluster node for all primaries, and checks the cluster's state.
fn primaries<'a>(url: &'a Url, findings: &mut Vec<Finding>) -> Result<Primaries<'a>> {
    let mut node = first_success(Server::all_of(url, 6379)?, Node::open)?;
    let reply =
        Settings::parse(&node.connection.demand(&["CLUSTER", "INFO"])?.text().unwrap_or_default(), ':');
    let field = |name: &str| reply.0.get(name).map_or("?", String::as_str);
    findings.push(match (field("cluster_state"), field("cluster_slots_ok")) {
        ("ok", "16384") => Finding::ok(Check::Cluster, "all slots are served"),
        (state, slots) => Level::Error.finding(
            Check::Cluster,
            format!("state {state}, {slots} of 16384 slots are served"),
            "Locks in slots that are not served cannot be acquired.",
            "Run redis-cli --cluster check.",
        ),
    });
    let nodes = node.connection.demand(&["CLUSTER", "NODES"])?.text().unwrap_or_default();
    let mut found = Primaries::default();
    for Primary { host, port, has_slots } in
        nodes.lines().filter_map(|line| parse_primary(line, &node.server.host))
    {
        let servers = if has_slots { &mut found.serving } else { &mut found.without_slots };
        servers.push(Server { host, port, url });
    }
    let count = found.serving.len();
    let why = "If one primary fails, the others lack the majority that is needed to promote its replica.";
    findings.push(
        Level::Warning
            .finding(Check::Primaries, count, why, "Run at least three primaries.")
            .unless(count >= 3),
    );
    Ok(found)
}

/// Parses a line of `CLUSTER NODES`, if it describes a primary that has not failed. A node may omit the host by which
/// it was reached.
fn parse_primary(line: &str, contacted_host: &str) -> Option<Primary> {
    let words: Vec<&str> = line.split(' ').collect();
    let flags = words.get(2)?;
    if !flags.contains("master") || flags.contains("fail") || flags.contains("noaddr") {
        return None;
    }
    let (host, port) = words[1].split('@').next()?.rsplit_once(':')?;
    let host = if host.is_empty() { contacted_host } else { host };
    Some(Primary { host: host.to_owned(), port: port.parse().ok()?, has_slots: words.len() > 8 })
}

fn check_voters(servers: &[(String, u16)]) -> Finding {
    let count = servers.len();
    let mut hosts: Vec<&str> = servers.iter().map(|(host, _)| host.as_str()).collect();
    hosts.sort_unstable();
    hosts.dedup();
    if hosts.len() < count {
        return Level::Warning.finding(
            Check::Voters,
            format!("{count} servers on {} machines", hosts.len()),
            "Servers on the same machine fail together, and share their clock.",
            "Run each server on a separate machine.",
        );
    }
    match count % 2 {
        0 => Level::Note.finding(
            Check::Voters,
            count,
            "An even number of servers tolerates no more failures than one server fewer.",
            "Add or remove one server.",
        ),
        _ => Finding::ok(Check::Voters, format!("{count}, of which {} may fail", count / 2)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reference_has_the_tested_versions() {
        let page = include_str!("../../../../../docs/reference/limits.md");
        let (_, versions) = page.split_once("## Tested versions").unwrap();
        for (product, version) in TESTED {
            let row = versions.lines().find(|line| line.starts_with(&format!("| {product} |"))).unwrap();
            let mut listed = row.split('|').nth(2).unwrap().trim().split(", ");
            assert!(listed.any(|listed| listed == version), "{product} {version}: {row}");
        }
    }

    #[test]
    fn primaries_are_read_from_the_lines_of_a_cluster() {
        let line = |words: &str| parse_primary(words, "asked");
        let at = |host: &str, has_slots| Some(Primary { host: host.to_owned(), port: 30004, has_slots });
        let primary = "07c3 127.0.0.1:30004@31004,host master - 0 1426238317239 4 connected 0-5460";
        assert_eq!(line(primary), at("127.0.0.1", true));
        assert_eq!(line("07c3 :30004@31004 myself,master - 0 0 4 connected 1"), at("asked", true));
        assert_eq!(line("07c3 127.0.0.1:30004@31004 slave e7d1 0 1426238317239 4 connected"), None);
        assert_eq!(line("07c3 127.0.0.1:30004@31004 master,fail - 0 0 4 connected 1"), None);
        assert_eq!(line("07c3 127.0.0.1:30004@31004 master - 0 0 4 connected"), at("127.0.0.1", false));
    }
}
