//! Redis: one server, the primary of sentinels, a cluster, or servers that vote.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use tenure::engine::Url;
use tenure_testkit::raw::{Raw, Value};

use super::Result;
use super::clock::Reading;
use super::finding::{Finding, NEARLY};
use super::server::{Server, Stream};

/// The versions that are tested, as `docs/reference.md` has them.
const TESTED: [(&str, &str); 7] = [
    ("Redis", "6.0"),
    ("Redis", "6.2"),
    ("Redis", "7.0"),
    ("Redis", "7.2"),
    ("Redis", "8.0"),
    ("Valkey", "8.1"),
    ("Valkey", "9.1"),
];

/// The topology of the deployment.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    /// One server, or one with replicas.
    Alone,
    Sentinel,
    Cluster,
    /// Independent servers, of which a majority decides.
    Voters,
}

type Connection = Raw<Box<dyn Stream>>;

/// A reachable server, with its `INFO` and its settings.
struct Node {
    name: String,
    connection: Connection,
    info: BTreeMap<String, String>,
    /// Settings; empty where they may not be read.
    config: BTreeMap<String, String>,
}

pub(super) fn examine(url: &str) -> Result<Vec<Finding>> {
    let url = Url::read(url)?;
    if url.scheme == "redis+unix" {
        let node = Node::open(&Server::Socket(url.path.clone().into()), &url)?;
        return Ok(of_nodes(vec![node], Form::Alone, &url));
    }
    let form = match url.scheme.as_str() {
        "redis+sentinel" | "rediss+sentinel" => Form::Sentinel,
        "redis+cluster" | "rediss+cluster" => Form::Cluster,
        "redlock" | "redlocks" => Form::Voters,
        _ => Form::Alone,
    };
    let mut findings = vec![of_transport(&url)];
    let servers = match form {
        Form::Alone | Form::Voters => Server::all_of(&url, 6379)?,
        Form::Sentinel => vec![primary(&url, &mut findings)?],
        Form::Cluster => primaries(&url, &mut findings)?,
    };
    if form == Form::Voters {
        findings.push(of_voters(&url.servers(6379)?));
    }
    let mut nodes = Vec::new();
    for server in servers {
        match Node::open(&server, &url) {
            Ok(node) => nodes.push(node),
            Err(error) => findings.push(Finding::unreachable(format!("{}: {error}", server.address()))),
        }
    }
    findings.extend(of_nodes(nodes, form, &url));
    Ok(findings)
}

fn connect(server: &Server, user: Option<&str>, password: Option<&str>) -> Result<Connection> {
    let mut connection = Raw::over(server.connect()?);
    match (user.filter(|user| !user.is_empty()), password) {
        (Some(user), Some(password)) => drop(connection.demand(&["AUTH", user, password])?),
        (None, Some(password)) => drop(connection.demand(&["AUTH", password])?),
        (_, None) => {}
    }
    Ok(connection)
}

/// Parses a reply of alternating names and values.
fn pairs(reply: Value) -> BTreeMap<String, String> {
    reply.texts().chunks_exact(2).map(|pair| (pair[0].clone(), pair[1].clone())).collect()
}

impl Node {
    fn open(server: &Server, url: &Url) -> Result<Node> {
        let mut connection = connect(server, Some(&url.user), url.password.as_deref())?;
        let info = connection.demand(&["INFO", "everything"])?.text().unwrap_or_default();
        let info = info.lines().filter_map(|line| line.split_once(':'));
        let info = info.map(|(name, value)| (name.to_owned(), value.trim().to_owned())).collect();
        let config = pairs(connection.ask(&["CONFIG", "GET", "*"])?);
        Ok(Node { name: server.address(), connection, info, config })
    }

    fn says(&self, name: &str) -> &str {
        self.info.get(name).map_or("", String::as_str)
    }

    fn number(&self, name: &str) -> f64 {
        self.says(name).parse().unwrap_or(0.0)
    }

    fn setting(&self, name: &str) -> &str {
        self.config.get(name).map_or("", String::as_str)
    }

    fn clock(&mut self) -> Result<Reading> {
        let sent = Instant::now();
        let reply = self.connection.demand(&["TIME"])?.texts();
        let [seconds, micros] = &reply[..] else { return Err("TIME answers two numbers".into()) };
        let time = Duration::from_secs(seconds.parse()?) + Duration::from_micros(micros.parse()?);
        Ok(Reading::new(sent, time))
    }
}

/// Checks each node. If there are several, each finding names its node.
fn of_nodes(mut nodes: Vec<Node>, form: Form, url: &Url) -> Vec<Finding> {
    let before: Vec<_> = nodes.iter_mut().map(|server| server.clock().ok()).collect();
    let several = nodes.len() > 1;
    let mut findings = Vec::new();
    for (server, before) in nodes.iter_mut().zip(before) {
        let mut found = vec![
            of_version(server, form),
            of_eviction(server),
            of_persistence(server, form),
            Finding::connections(
                server.number("connected_clients"),
                server.number("maxclients"),
                "Raise maxclients, or find out which client leaves connections open.",
            ),
        ];
        found.extend(of_writes(server));
        found.extend(of_replicas(server, form, url));
        if let Some(before) = before {
            std::thread::sleep(before.wait());
            found.extend(server.clock().ok().map(|after| before.judge(&after)));
        }
        findings.extend(found.into_iter().map(|finding| match several {
            true => finding.of(&server.name),
            false => finding,
        }));
    }
    findings
}

fn of_transport(url: &Url) -> Finding {
    if url.is_secure().unwrap_or(false) && url.password.is_none() && !url.is_local() {
        return Finding::warning(
            "line",
            "no password is needed",
            "Any client that reaches the server can free locks.",
            "Give clients a user of their own (ACL SETUSER).",
        );
    }
    Finding::tls(url, "Use TLS (rediss://), or a private network.")
}

fn of_version(server: &Node, form: Form) -> Finding {
    // Valkey also names the version of Redis that it is like.
    let (like, valkey) = (server.says("redis_version"), server.says("valkey_version"));
    let found = if valkey.is_empty() { like.to_owned() } else { format!("Valkey {valkey}") };
    let (make, version) = if valkey.is_empty() { ("Redis", like) } else { ("Valkey", valkey) };
    let is_tested =
        |(name, tested): &(&str, &str)| make == *name && version.starts_with(&format!("{tested}."));
    let major = like.split('.').next().and_then(|major| major.parse().ok()).unwrap_or(0);
    match major {
        ..7 if form == Form::Cluster => Finding::error(
            "version",
            found,
            "Waiters are notified by sharded publish, which came with 7.0.",
            "Use Redis 7.0 or later.",
        ),
        _ if TESTED.iter().any(is_tested) => Finding::ok("version", found),
        _ => Finding::note(
            "version",
            found,
            "This version is none of those that are tested.",
            "Use one of those in the reference, or try it with tenure torture.",
        ),
    }
}

fn of_eviction(server: &Node) -> Finding {
    let (limit, used) = (server.number("maxmemory"), server.number("used_memory"));
    let policy = server.says("maxmemory_policy");
    if limit == 0.0 {
        return Finding::ok("eviction", "memory has no limit, so nothing is evicted");
    }
    if policy != "noeviction" {
        return Finding::error(
            "eviction",
            format!("maxmemory-policy is {policy}"),
            "When memory is full the server deletes locks that are held, and gives them to others.",
            "Set maxmemory-policy noeviction, or give locks a server of their own.",
        );
    }
    match used / limit {
        NEARLY.. => Finding::warning(
            "eviction",
            format!("{:.0} % of maxmemory is used", used / limit * 100.0),
            "When it is full, no lock is granted any more.",
            "Raise maxmemory, or give locks a server of their own.",
        ),
        _ => Finding::ok("eviction", "noeviction"),
    }
}

/// What a restart costs.
fn of_persistence(server: &Node, form: Form) -> Finding {
    let (is_logged, synced) = (server.says("aof_enabled") == "1", server.setting("appendfsync"));
    match (is_logged, form) {
        (true, _) if synced == "always" => Finding::ok("persistence", "appendonly, appendfsync always"),
        (_, Form::Voters) => Finding::ok(
            "persistence",
            "a server that lost its last writes is noticed, and takes no part for the longest term (max_ttl)",
        ),
        (true, _) => Finding::note(
            "persistence",
            format!("appendonly, appendfsync {}", if synced.is_empty() { "unknown" } else { synced }),
            "If the machine fails, the last second of grants may be lost: two may hold then, until the first renews.",
            "Set appendfsync always if that is too much, and let the resource check the token in any case.",
        ),
        (false, _) => Finding::warning(
            "persistence",
            "appendonly is off",
            "A restart loses all locks: other clients acquire them while their holders are still at work.",
            "Set appendonly yes, and let the resource check the token.",
        ),
    }
}

fn of_writes(server: &Node) -> Vec<Finding> {
    let failed = |name| !matches!(server.says(name), "ok" | "");
    let mut found = Vec::new();
    if failed("aof_last_write_status")
        || (failed("rdb_last_bgsave_status") && server.setting("stop-writes-on-bgsave-error") != "no")
    {
        found.push(Finding::error(
            "writes",
            "the server could not save its data the last time",
            "The server therefore refuses writes: no lock is granted.",
            "Look at its log and its disk.",
        ));
    }
    if server.says("role") == "slave" {
        found.push(Finding::error(
            "role",
            "this server is a replica",
            "A replica accepts no writes.",
            "Name the primary, or its sentinels (redis+sentinel://).",
        ));
    }
    found
}

/// Replicas may take over without the last grants.
fn of_replicas(server: &Node, form: Form, url: &Url) -> Option<Finding> {
    let count = server.number("connected_slaves");
    let needed = url.parameter("min_replicas").is_some_and(|count| count != "0");
    let refuses = !matches!(server.setting("min-replicas-to-write"), "" | "0");
    match (form, count > 0.0) {
        (Form::Voters, true) => Some(Finding::warning(
            "replicas",
            format!("{count}"),
            "A replica that takes over would vote again without knowing what was granted.",
            "Let servers that vote have no replicas.",
        )),
        (_, true) if needed => Some(Finding::ok("replicas", format!("{count}; grants wait for them"))),
        (_, true) => Some(Finding::warning(
            "replicas",
            format!("{count}, and grants do not wait for them"),
            "A promoted replica may lack the last grants: two clients may then hold one lock.",
            "Say min_replicas=1 in the URL, and let the resource check the token.",
        )),
        (Form::Sentinel | Form::Cluster, false) => Some(Finding::warning(
            "replicas",
            if refuses { "none, so it refuses writes" } else { "none" },
            "No replica can take over when this server fails.",
            "Start a replica.",
        )),
        _ => None,
    }
}

/// Asks the sentinels for the primary, and looks at how many there are.
fn primary(url: &Url, findings: &mut Vec<Finding>) -> Result<Server> {
    let master = url.parameter("master").ok_or("the URL names no master")?;
    let mut last = "no sentinel is named".into();
    for server in Server::all_of(url, 26379)? {
        let (user, password) = (url.parameter("sentinel_user"), url.parameter("sentinel_password"));
        let asked = connect(&server, user, password)
            .and_then(|mut sentinel| Ok(pairs(sentinel.demand(&["SENTINEL", "MASTER", master])?)));
        let reply = match asked {
            Ok(reply) => reply,
            Err(error) => {
                last = error;
                continue;
            }
        };
        let number = |name: &str| reply.get(name).and_then(|value| value.parse::<u32>().ok()).unwrap_or(0);
        let (all, quorum) = (number("num-other-sentinels") + 1, number("quorum"));
        findings.push(match all {
            3.. if quorum * 2 > all => Finding::ok("sentinels", format!("{all}, {quorum} decide")),
            3.. => Finding::warning(
                "sentinels",
                format!("{quorum} of {all} decide that the primary is dead"),
                "A few that are cut off can call for a new one without need.",
                "Set a quorum of more than half.",
            ),
            _ => Finding::warning(
                "sentinels",
                format!("{all}"),
                "When one of them fails, no replica takes over.",
                "Use three, on machines of their own.",
            ),
        });
        let host = reply.get("ip").map_or("", String::as_str);
        return Ok(Server::at(host, u16::try_from(number("port"))?, url));
    }
    Err(last)
}

/// Asks a node of a cluster for all primaries, and looks at its state.
fn primaries(url: &Url, findings: &mut Vec<Finding>) -> Result<Vec<Server>> {
    let mut last = "no node is named".into();
    for (host, port) in &url.servers(6379)? {
        let mut node = match Node::open(&Server::at(host, *port, url), url) {
            Ok(node) => node,
            Err(error) => {
                last = error;
                continue;
            }
        };
        let reply = node.connection.demand(&["CLUSTER", "INFO"])?.text().unwrap_or_default();
        let says = |name: &str| reply.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        findings.push(match (says("cluster_state"), says("cluster_slots_ok")) {
            (Some("ok"), Some("16384")) => Finding::ok("cluster", "all slots are served"),
            (state, slots) => Finding::error(
                "cluster",
                format!("state {}, {} of 16384 slots are served", state.unwrap_or("?"), slots.unwrap_or("?")),
                "Locks whose slots are not served cannot be had.",
                "See redis-cli --cluster check.",
            ),
        });
        let nodes = node.connection.demand(&["CLUSTER", "NODES"])?.text().unwrap_or_default();
        let found: Vec<(String, u16)> =
            nodes.lines().filter_map(|line| primary_of_a_line(line, host)).collect();
        findings.push(match found.len() {
            3.. => Finding::ok("primaries", format!("{}", found.len())),
            count => Finding::warning(
                "primaries",
                format!("{count}"),
                "When one fails, the others are no majority that could promote its replica.",
                "Use three or more.",
            ),
        });
        return Ok(found.iter().map(|(host, port)| Server::at(host, *port, url)).collect());
    }
    Err(last)
}

/// The address of a primary with slots in a line of `CLUSTER NODES`. A node may leave out the host by which it was reached.
fn primary_of_a_line(line: &str, asked: &str) -> Option<(String, u16)> {
    let words: Vec<&str> = line.split(' ').collect();
    let flags = words.get(2)?;
    if !flags.contains("master") || flags.contains("fail") || words.len() < 9 {
        return None;
    }
    let (host, port) = words[1].split('@').next()?.rsplit_once(':')?;
    let host = if host.is_empty() { asked } else { host };
    Some((host.to_owned(), port.parse().ok()?))
}

fn of_voters(servers: &[(String, u16)]) -> Finding {
    let count = servers.len();
    let mut hosts: Vec<&str> = servers.iter().map(|(host, _)| host.as_str()).collect();
    hosts.sort_unstable();
    hosts.dedup();
    if hosts.len() < count {
        return Finding::warning(
            "voters",
            format!("{count} servers on {} machines", hosts.len()),
            "Those on one machine fail together, and their clocks step together.",
            "Give each a machine of its own.",
        );
    }
    match count % 2 {
        0 => Finding::note(
            "voters",
            format!("{count}"),
            "An even number outlives no more failures than one server less.",
            "Take one away, or add one.",
        ),
        _ => Finding::ok("voters", format!("{count}, of which {} may fail", count / 2)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reference_has_the_tested_versions() {
        let page = include_str!("../../../../docs/reference.md");
        let (_, versions) = page.split_once("## Tested versions").unwrap();
        for (make, version) in TESTED {
            let row = versions.lines().find(|line| line.starts_with(&format!("| {make} |"))).unwrap();
            assert!(row.contains(&format!(" {version}.")), "{make} {version}: {row}");
        }
    }

    #[test]
    fn primaries_are_read_from_the_lines_of_a_cluster() {
        let line = |words: &str| primary_of_a_line(words, "asked");
        let primary = "07c3 127.0.0.1:30004@31004,host master - 0 1426238317239 4 connected 0-5460";
        assert_eq!(line(primary), Some(("127.0.0.1".to_owned(), 30004)));
        assert_eq!(
            line("07c3 :30004@31004 myself,master - 0 0 4 connected 1"),
            Some(("asked".to_owned(), 30004))
        );
        assert_eq!(line("07c3 127.0.0.1:30004@31004 slave e7d1 0 1426238317239 4 connected"), None);
        assert_eq!(line("07c3 127.0.0.1:30004@31004 master,fail - 0 0 4 connected 1"), None);
        assert_eq!(line("07c3 127.0.0.1:30004@31004 master - 0 0 4 connected"), None, "it has no slots");
    }
}
