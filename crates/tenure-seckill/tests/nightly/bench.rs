//! `seckill bench` runs to its end and leaves nothing behind. Its figures are not checked against goals.

use crate::support::served::{report, seckill};
use crate::support::{Database, redis};

#[test]
fn the_benchmark_reports_its_figures_and_removes_its_sales() {
    let database = Database::postgres();
    let redis = redis();
    let url = format!("redis://{}", redis.address());
    let mut bench = seckill(&["bench", "--cache", &url, "--db", &database.plain_url()]);
    let end = bench.args(["--only", "fairness,rejections,orders,deductions"]).output().unwrap();
    let printed = report(&end);
    assert!(end.status.success(), "{end:?}");
    assert_eq!(printed["fairness"]["early_buyers"], 100, "{printed}");
    // Version 0.1.0 printed these.
    for figure in
        ["/taken_over_by_hand", "/http/over_empty", "/orders/peak_per_second", "/orders/p99_over_commit"]
    {
        assert!(printed.pointer(figure).and_then(|value| value.as_f64()) > Some(0.0), "{figure}: {printed}");
    }
    for table in ["sales", "stock", "orders", "lines", "ledger", "turns"] {
        assert_eq!(database.count(&format!("select count(*) from seckill_{table}")), 0, "{table}");
    }
}
