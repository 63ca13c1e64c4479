//! `tenure bench`, on the memory engine and on a real server.

use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::Value;
use tenure_lab::patience::figures_count;

use crate::support::{End, Launch, Setup, tenure, until};

/// The lines of `--json`.
fn objects(end: &End) -> Vec<Value> {
    assert_eq!(end.code(), 0, "{}", end.err);
    let objects = end.rows();
    assert!(objects.iter().all(|object| object["v"] == 1), "{}", end.out);
    objects
}

/// The names of an object's fields, sorted.
fn names(object: &Value) -> String {
    let mut names: Vec<_> = object.as_object().unwrap().keys().map(String::as_str).collect();
    names.sort_unstable();
    names.join(" ")
}

/// The JSON fields of fenced transactions.
const FENCE: &str =
    "added_p50_ms fenced_p50_ms fenced_p99_ms kind over_unfenced tasks unfenced_p50_ms unfenced_p99_ms v";

fn of_kind<'a>(objects: &'a [Value], kind: &str) -> &'a Value {
    let found = objects.iter().find(|object| object["kind"] == kind);
    found.unwrap_or_else(|| panic!("no {kind} in {objects:?}"))
}

/// All keys on the server, including the token counter.
fn all_keys(setup: &Setup) -> Vec<String> {
    setup.redis(&["KEYS", "*"]).texts()
}

/// The field names are stable, because programs read them.
#[test]
fn golden_json_on_redis_and_nothing_is_left() {
    let setup = Setup::new();
    let end = tenure(&["bench", &setup.bare_url(), "--quick", "--json"]).finish();
    let objects = objects(&end);
    let turns = "client_cpu_us fewest_grants grants_per_s hand_overs_per_s kind most_over_fewest v wait_p50_ms wait_p99_ms";
    let table = [
        ("plain", "depth kind pairs_per_s v".to_owned()),
        (
            "pairs",
            "client_cpu_us kind over_plain pair_p50_ms pair_p999_ms pair_p99_ms pairs_per_s tasks v"
                .to_owned(),
        ),
        ("one_key", turns.replace(" v ", " tasks v ")),
        ("clients", turns.replace("client_cpu_us", "client_cpu_us clients").replace(" v ", " over_poller v ")),
        ("poller", turns.replace("client_cpu_us", "client_cpu_us clients")),
        (
            "hand_over",
            "hand_over_p50_ms hand_over_p99_ms hand_overs kind over_publish publish_p50_ms publish_p99_ms v"
                .to_owned(),
        ),
        (
            "held",
            "acquired_in_ms client_cpu_percent commands_per_s kind leases lost lowest_remaining_of_term memory_mb v"
                .to_owned(),
        ),
    ];
    for (kind, fields) in table {
        assert_eq!(names(of_kind(&objects, kind)), fields, "{kind}");
    }
    let machine = of_kind(&objects, "machine");
    assert_eq!(machine["engine"], "redis");
    assert!(machine["server"].as_str().unwrap().starts_with("redis "), "{machine}");
    assert!(machine["cores"].is_string() && machine["kernel"].is_string(), "{machine}");

    let number = |kind, name| of_kind(&objects, kind)[name].as_f64().unwrap();
    // On an idle machine, the lower bound detects a rate in the wrong unit.
    let lowest_rate = if figures_count() { 100.0 } else { 0.0 };
    for kind in ["plain", "pairs"] {
        assert!(number(kind, "pairs_per_s") > lowest_rate, "{kind}");
    }
    assert!(number("pairs", "pair_p50_ms") <= number("pairs", "pair_p999_ms"));
    assert!(number("clients", "hand_overs_per_s") <= number("clients", "grants_per_s"));
    assert!(number("poller", "grants_per_s") > 0.0);
    assert!((0.5..=1.0).contains(&number("held", "lowest_remaining_of_term")));
    assert_eq!((number("held", "lost"), number("held", "leases")), (0.0, 200.0));
    assert_eq!(all_keys(&setup), [""; 0]);
}

#[test]
fn golden_json_on_memory() {
    let objects = objects(&tenure(&["bench", "memory:", "--quick", "--json"]).finish());
    let kinds: Vec<_> = objects.iter().map(|object| object["kind"].as_str().unwrap()).collect();
    assert_eq!(kinds, ["machine", "pairs", "pairs", "one_key", "hand_over", "held"]);
    assert_eq!(
        names(of_kind(&objects, "pairs")),
        "client_cpu_us kind pair_p50_ms pair_p999_ms pair_p99_ms pairs_per_s tasks v"
    );
    assert_eq!(names(of_kind(&objects, "hand_over")), "hand_over_p50_ms hand_over_p99_ms hand_overs kind v");
    assert_eq!(
        names(of_kind(&objects, "held")),
        "acquired_in_ms client_cpu_percent kind leases lost lowest_remaining_of_term memory_mb v"
    );
}

/// The clients of one SQLite file compete with each other. The benchmark leaves no rows and no extra files behind.
#[test]
fn a_file_is_measured_and_left_empty() {
    let folder = tempfile::TempDir::new().unwrap();
    let file = folder.path().join("locks.sqlite");
    let url = format!("sqlite:{}", file.display());
    let is_clean = || {
        tenure(&["who", "--engine", &url, "--json"]).exits(0).prints("");
        let clients = std::fs::read_dir(folder.path().join("locks.sqlite.clients")).unwrap();
        assert_eq!(clients.count(), 0);
        let ours = |name: &str| !name.starts_with("locks.sqlite.tenure-bench");
        let files = std::fs::read_dir(folder.path()).unwrap();
        assert!(files.map(|file| file.unwrap().file_name()).all(|name| ours(name.to_str().unwrap())));
    };
    let objects = objects(&tenure(&["bench", &url, "--quick", "--json"]).finish());
    assert!(of_kind(&objects, "clients")["hand_overs_per_s"].as_f64().unwrap() > 0.0);
    assert_eq!(names(of_kind(&objects, "fence")), FENCE);
    is_clean();

    let words = ["--only", "held", "--held", "2000", "--held-for", "30s"];
    let running = tenure(&["bench", &url]).args(words).launch();
    until("leases are held", || {
        tenure(&["who", "--engine", &url, "--json"]).finish().out.lines().count() > 100
    });
    running.end_by(Signal::INT).exits(130);
    is_clean();
}

#[test]
fn tasks_and_raw_limits_can_be_selected() {
    let setup = Setup::new();
    let rows = |words: &[&str]| -> Vec<String> {
        let end = tenure(&["bench", &setup.bare_url(), "--quick", "--json"]).args(words).finish();
        let describe = |row: &Value| format!("{} {}", row["kind"].as_str().unwrap(), row["tasks"]);
        objects(&end)[1..].iter().map(describe).collect()
    };
    assert_eq!(rows(&["--only", "raw"]), ["plain null"]);
    assert_eq!(rows(&["--only", "pairs,raw", "--tasks", "3"]), ["plain null", "pairs 3"]);
}

#[test]
fn goals_are_reported_only_in_json() {
    let line = ["bench", "memory:", "--only", "one-key", "--runs", "1", "--span", "50ms"];
    let goals = objects(&tenure(&[&line[..], &["--json"]].concat()).finish());
    let goal = of_kind(&goals, "goal");
    assert_eq!(names(goal), "at_least kind measured met v what");
    assert_eq!(goal["at_least"], 500_000.0);

    let end = tenure(&line).exits(0);
    end.shows("grants/s");
    assert!(!end.out.contains("goal"), "{}", end.out);
    assert_eq!(end.err, "", "no progress without a terminal");
}

#[test]
fn results_are_written_as_a_table_a_page_and_charts() {
    let setup = Setup::new();
    let folder = setup.file("charts");
    let words = ["--quick", "--beside", "--only", "pairs,clients", "--plot", folder.to_str().unwrap()];
    let end = tenure(&["bench", &setup.bare_url()]).args(words).exits(0);
    assert!(end.out.starts_with("redis, current_runtime on one thread: 1 run of 100ms each"), "{}", end.out);
    for word in ["cycles/s", "/ plain", "16 tasks", "8 pollers, 1 ms", "most/fewest"] {
        end.shows(word);
    }
    for (chart, title, lines) in [
        ("pairs.svg", "Uncontended lock/unlock cycles/s", 2),
        ("latency.svg", "Latency of an uncontended cycle, ms", 3),
        ("waits.svg", "Wait for one key, ms", 4),
    ] {
        let text = std::fs::read_to_string(folder.join(chart)).unwrap();
        let read = roxmltree::Document::parse(&text).unwrap();
        assert!(read.root_element().has_tag_name(("http://www.w3.org/2000/svg", "svg")));
        let texts: Vec<_> = read.descendants().filter_map(|node| node.text()).collect();
        assert!(texts.contains(&title), "{texts:?}");
        let is_line = |node: &roxmltree::Node<'_, '_>| node.tag_name().name() == "polyline";
        assert_eq!(read.descendants().filter(is_line).count(), lines, "{chart}");
        assert!(!text.contains("NaN") && !text.contains("inf"), "{text}");
    }

    let end = tenure(&["bench", "memory:", "--quick", "--only", "one-key", "--markdown"]).exits(0);
    end.shows("\n| 8 tasks | ").shows("\n| --- | ---: |");
}

/// The signal arrives during each kind of measurement: held leases, a queue of waiters, raw requests.
#[test]
fn an_interrupt_leaves_nothing_behind() {
    let setup = Setup::new();
    for (part, signal, code) in [
        ("held", Signal::INT, 130),
        ("clients", Signal::INT, 130),
        ("pairs", Signal::TERM, 143),
        ("hand-over", Signal::INT, 130),
    ] {
        let words = ["--only", part, "--span", "30s", "--held", "3000", "--held-for", "30s"];
        let running = tenure(&["bench", &setup.bare_url()]).args(words).launch();
        // The token counter and its run ID always exist, so only further keys show that the measurement has begun.
        until(part, || all_keys(&setup).len() > 2);
        running.signal(signal);
        let begun = Instant::now();
        running.exits(code);
        assert_eq!(all_keys(&setup), [""; 0], "{part}");
        assert!(begun.elapsed() < Duration::from_secs(10), "{part}: {:?}", begun.elapsed());
    }
}

#[test]
fn the_benchmark_stops_at_its_time_limit() {
    let setup = Setup::new();
    let words = ["--only", "clients", "--span", "30s", "--max-time", "700ms"];
    tenure(&["bench", &setup.bare_url()]).args(words).exits(75).says("--max-time 700ms");
    assert_eq!(all_keys(&setup), [""; 0]);
}

#[test]
fn a_server_crash_is_reported() {
    let setup = Setup::new();
    let words = ["--only", "pairs", "--span", "20s"];
    let running = tenure(&["bench", &setup.bare_url()]).args(words).launch();
    until("the measurement has begun", || all_keys(&setup).len() > 2);
    setup.server.kill();
    let end = running.exits(69);
    assert!(end.err.starts_with("tenure: bench: "), "{}", end.err);
}

#[test]
fn invalid_input_is_rejected_with_a_reason() {
    let free = format!("127.0.0.1:{}", tenure_lab::server::free_port().unwrap());
    for (words, code, reason) in [
        (&["bench", "nonsense:"][..], 64, "no engine is known for \"nonsense:\""),
        (&["bench", "redis://"], 64, "host"),
        (&["bench", &format!("redis://:secret@{free}")], 69, "connect"),
        (&["bench", "memory:", "--held", "100001"], 64, "--held 100001"),
        (&["bench", "memory:", "--tasks", "0"], 64, "--tasks"),
        (&["bench", "memory:", "--only", "nothing"], 64, "possible values"),
        (&["bench", "memory:", "--quick", "--only", "held", "--plot", "/proc/nowhere"], 69, "/proc/nowhere"),
    ] {
        tenure(words).exits(code).says(reason).omits("secret").prints("");
    }
}

/// The benchmark uses the URL's password, appends its prefix to the URL's, and leaves the user's keys in place.
#[test]
fn a_login_and_a_prefix_are_kept() {
    let setup = Setup::new();
    setup.redis(&["SET", "app:mine", "1"]);
    let rights = ["on", ">p@ss", "~app:tenure-bench:*", "&app:tenure-bench:*", "+@all"];
    setup.redis(&[&["ACL", "SETUSER", "bench"][..], &rights].concat());
    let url = format!("redis://bench:p%40ss@{}/0?prefix=app:&ttl=20s", setup.server.address());
    let end = tenure(&["bench", &url, "--quick", "--json"]).finish();
    objects(&end);
    assert!(!end.out.contains("p@ss") && !end.out.contains("p%40ss"));
    assert_eq!(all_keys(&setup), ["app:mine"]);
}
