//! The command as a process: its start, its shutdown and its subcommands.

use crate::support::TestDatabase;
use crate::support::served::{Served, report, seckill};

#[test]
fn an_order_and_a_load_run_work_end_to_end_over_http() {
    let database = TestDatabase::sqlite();
    let served = Served::start(&database.url(), "memory");
    served.open(5);
    let (status, order) = served.buy("ann").unwrap();
    assert_eq!(status, 201, "{order}");
    let path = format!("/orders/{}", order["number"].as_str().unwrap());
    assert_eq!(served.send("GET", &path, &["x-buyer: eve"], "").0, 404, "the order belongs to another buyer");
    let paid = served.send("POST", &format!("{path}/payment"), &["x-buyer: ann"], "").1;
    assert_eq!(paid["state"], "paid");
    let (status, problem) = served.send("POST", "/sales/s/orders", &["x-buyer: bob"], "[]");
    assert_eq!((status, &problem["code"]), (400, &"invalid".into()), "{problem}");
    assert_eq!(served.buy_of("x", &[("a", 1)], "x-buyer: bob").unwrap().0, 404);
    let metrics = served.answer("GET", "/metrics", &[], "").unwrap().body;
    assert!(metrics.contains("seckill_orders_total{outcome=\"accepted\"} 1"), "{metrics}");
    assert!(
        metrics.contains("tenure_acquires_total{"),
        "Tenure uses another version of the facade: {metrics}"
    );

    let plot = tempfile::NamedTempFile::new().unwrap();
    let mut load = seckill(&["load", &served.url, "--stock", "20", "--items", "3", "--buyers", "400"]);
    let end = load.args(["--rate", "400", "--plot"]).arg(plot.path()).output().unwrap();
    let printed = report(&end);
    assert!(end.status.success(), "{printed}");
    assert!(printed["audit"]["units_sold"] == 60 && printed["audit"]["sound"] == true, "{printed}");
    // No final rejection comes from the database, but it may time out on a busy machine.
    let count = |of: &str, what: &str| printed[of][what].as_u64().unwrap_or(0);
    assert!(count("stopped_by", "database") <= count("asked_again", "busy"), "{printed}");
    assert!(printed["stopped_before_database"].as_f64().unwrap() > 0.0, "{printed}");
    assert!(printed["early_buyers"] == 60 && printed["early_buyers_lost"].is_u64(), "{printed}");
    assert!(printed["accepted_p50_us"].as_u64().unwrap() > 100, "the latency is implausibly low: {printed}");
    let plot = std::fs::read_to_string(plot.path()).unwrap();
    assert!(plot.starts_with("<svg") && plot.contains("sold out"), "{plot}");
}
