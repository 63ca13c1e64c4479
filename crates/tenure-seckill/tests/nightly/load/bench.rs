//! `seckill bench` runs to its end and leaves nothing behind. Its figures are not checked against goals.

use crate::support::served::{report, seckill};
use crate::support::{TestDatabase, redis, redis_url};

#[test]
fn the_benchmark_reports_its_figures_and_removes_its_sales() {
    let database = TestDatabase::postgres();
    let redis = redis();
    let mut bench = seckill(&["bench", "--cache", &redis_url(&redis), "--db", &database.plain_url()]);
    let end = bench.args(["--only", "rejections,orders,deductions"]).output().unwrap();
    let printed = report(&end);
    assert!(end.status.success(), "{end:?}");
    assert!(printed["orders"]["expired_per_second"].as_f64() > Some(0.0), "{printed}");
    for figure in
        ["/taken_over_by_hand", "/http/over_empty", "/orders/peak_per_second", "/orders/p99_over_commit"]
    {
        assert!(printed.pointer(figure).and_then(|value| value.as_f64()) > Some(0.0), "{figure}: {printed}");
    }
    assert_nothing_is_left(&database);
}

#[test]
fn the_benchmark_measures_each_guard() {
    let database = TestDatabase::postgres();
    let redis = redis();
    let mut bench = seckill(&["bench", "--cache", &redis_url(&redis), "--db", &database.url()]);
    bench.args(["--only", "steady,peak,order-cpu,cpu", "--lock", "memory:", "--peak-rate", "3000"]);
    let end = bench.args(["--duration", "1", "--sold-out-rate", "500"]).output().unwrap();
    assert!(end.status.success(), "{end:?}");
    let printed = report(&end);
    println!("{}{printed}", String::from_utf8_lossy(&end.stderr));
    let assert_measured = |figure: String| {
        assert!(printed.pointer(&figure).and_then(|value| value.as_f64()) > Some(0.0), "{figure}: {printed}");
    };
    for guard in ["decrement", "version"] {
        assert_measured(format!("/steady_by_guard/{guard}/p99_us"));
        assert_measured(format!("/peak/{guard}/sold_out_p99_us"));
        assert_measured(format!("/peak/{guard}/slowest_at_opening_us"));
        let peak = &printed["peak"][guard];
        assert!(peak["accepted"] == 700 && peak["audit"]["orders"] == 700, "{peak}");
        assert_measured(format!("/order_cpu/{guard}/accepted"));
    }
    assert_eq!(printed["steady"], printed["steady_by_guard"]["decrement"]);
    assert_eq!(printed["steady"]["sold_out_offered_per_second"], 500);
    assert_eq!(printed["cpu_us"]["accepted"], printed["order_cpu"]["decrement"]["cpu_us"]);
    assert_nothing_is_left(&database);
}

#[test]
fn the_benchmark_searches_for_the_highest_rate_with_and_without_pipelining_and_the_lock() {
    let database = TestDatabase::postgres();
    let redis = redis();
    let mut bench = seckill(&["bench", "--cache", &redis_url(&redis), "--db", &database.url()]);
    bench.args(["--only=max-rate", "--lock=memory:", "--guard=version", "--duration=1", "--peak-rate=20000"]);
    let end = bench.output().unwrap();
    assert!(end.status.success(), "{end:?}");
    let printed = report(&end);
    for (search, protocol) in
        [("max_rate_unpipelined", "one request per packet"), ("max_rate", "32 pipelined")]
    {
        for setup in ["with_lock", "without_lock"] {
            let found = &printed[search]["version"][setup];
            assert!(found["saturation"]["answered_per_second"].as_f64() > Some(0.0), "{found}");
            let trial = &found["trials"][0];
            assert!(trial["p99_us"].as_f64() > Some(0.0), "{found}");
            let run = &trial["runs"][0];
            assert_eq!(run["protocol"], format!("HTTP/1.1, {protocol}"), "{found}");
            let rejections = run["sold_out_offered_per_second"].as_u64().unwrap();
            assert_eq!(trial["offered_per_second"], rejections + 700, "{found}");
        }
    }
    let summary = String::from_utf8_lossy(&end.stderr);
    let is_pipelined: Vec<bool> = summary
        .lines()
        .filter(|line| line.contains("at a p99 within"))
        .map(|line| line.starts_with("pipelined"))
        .collect();
    assert_eq!(is_pipelined, [false, false, true, true], "{summary}");
    assert!(!summary.contains("SECKILL_SECRET"), "{summary}");
    assert_eq!(summary.matches("at saturation").count(), 4, "{summary}");
    assert_nothing_is_left(&database);
}

fn assert_nothing_is_left(database: &TestDatabase) {
    for table in ["sales", "stock", "orders", "lines", "ledger", "turns"] {
        assert_eq!(database.count(&format!("select count(*) from seckill_{table}")), 0, "{table}");
    }
}
