//! Formats the main figures of a report as a table. A measurement that has not run has no row.

use serde_json::Value;

/// The name of a measure, and its result.
type Row = (String, String);

const MISSING: &str = "-";

pub(super) fn table(report: &Value) -> String {
    let rows = [
        rows_by_guard(report),
        max_rate_rows("requests/s", &report["max_rate_unpipelined"]),
        max_rate_rows("pipelined requests/s", &report["max_rate"]),
        other_rows(report),
    ]
    .concat();
    let lines: Vec<String> = rows
        .iter()
        .filter(|(_, result)| result.split([' ', ';']).next() != Some(MISSING))
        .map(|(measure, result)| format!("{measure:<76}{result}"))
        .collect();
    lines.join("\n")
}

fn figure(figures: &Value, pointer: &str, scale: f64, decimals: usize) -> String {
    let value = figures.pointer(pointer).and_then(Value::as_f64);
    value.map_or_else(|| MISSING.to_owned(), |value| format!("{:.decimals$}", value * scale))
}

fn count(figures: &Value, pointer: &str) -> String {
    figure(figures, pointer, 1.0, 0)
}

fn ms(figures: &Value, pointer: &str) -> String {
    figure(figures, pointer, 0.001, 1)
}

fn entries(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

fn rows_by_guard(report: &Value) -> Vec<Row> {
    let failures = |run| {
        let counts = format!("{}; {}", count(run, "/not_accepted"), count(run, "/degraded"));
        ("  of those orders, not accepted; degraded".to_owned(), counts)
    };
    let mut rows = Vec::new();
    for (guard, run) in entries(&report["steady_by_guard"]).chain(entries(&report["peak"])) {
        rows.push((
            format!(
                "p99 of 700 orders/s, with {} sold-out requests/s ({guard})",
                count(run, "/sold_out_per_second")
            ),
            format!("{} ms (floor: {} ms)", ms(run, "/p99_us"), ms(run, "/floor_p99_us")),
        ));
        rows.push((
            "  the slowest order of the first 100 ms".to_owned(),
            format!("{} ms", ms(run, "/slowest_at_opening_us")),
        ));
        rows.push((
            format!("  p99 of the rejections, over {}", run["protocol"].as_str().unwrap_or(MISSING)),
            format!("{} ms (audit sound: {})", ms(run, "/sold_out_p99_us"), run["audit"]["sound"]),
        ));
        rows.push(failures(run));
    }
    for (guard, run) in entries(&report["order_cpu"]) {
        rows.push((
            format!("the node's CPU per accepted order at 700/s ({guard})"),
            format!("{} µs", count(run, "/cpu_us/seckill")),
        ));
        rows.push(failures(run));
    }
    rows
}

fn max_rate_rows(unit: &str, by_guard: &Value) -> Vec<Row> {
    let mut rows = Vec::new();
    for (guard, setups) in entries(by_guard) {
        for (setup, found) in entries(setups) {
            let goal = ms(found, "/p99_goal_us");
            let result = match &found["within_goal"] {
                Value::Null => "none".to_owned(),
                best => format!("{} (p99: {} ms)", count(best, "/offered_per_second"), ms(best, "/p99_us")),
            };
            let setup = setup.replace('_', " the ");
            rows.push((format!("{unit} at a p99 within {goal} ms, {setup} ({guard})"), result));
            rows.push(("  at saturation".to_owned(), count(found, "/saturation/answered_per_second")));
        }
    }
    rows
}

fn other_rows(report: &Value) -> Vec<Row> {
    let count = |pointer| count(report, pointer);
    let ms = |pointer| ms(report, pointer);
    let percent = |pointer| figure(report, pointer, 100.0, 0);
    vec![
        (
            "deductions/s in Redis".to_owned(),
            format!(
                "{} (one script call each: {})",
                count("/taken_per_second"),
                count("/taken_by_hand_per_second")
            ),
        ),
        (
            "p99 of 1,000 winners in 0.2 s: no lock; with the lock".to_owned(),
            format!("{} ms; {} ms", ms("/burst/without_lock/p99_us"), ms("/burst/with_lock/p99_us")),
        ),
        (
            "orders/s on one item without the lock".to_owned(),
            format!(
                "{} ({} x by hand)",
                count("/orders/peak_per_second"),
                figure(report, "/orders/over_by_hand", 1.0, 1)
            ),
        ),
        ("expiries/s of unpaid orders on one item".to_owned(), count("/orders/expired_per_second")),
        (
            "capacity served at three times the load; operator".to_owned(),
            format!(
                "{} %; {} ms",
                percent("/overload/share_of_capacity"),
                ms("/overload/slowest_operator_us")
            ),
        ),
        (
            "the same if the database is the limit".to_owned(),
            format!(
                "{} %; {} ms",
                percent("/overload_with_slow_database/share_of_capacity"),
                ms("/overload_with_slow_database/slowest_operator_us")
            ),
        ),
        (
            "sold-out rejections/s, over HTTP/1.1 with one request per packet".to_owned(),
            format!(
                "{} ({} % of an empty handler)",
                count("/http/refused_per_second"),
                percent("/http/over_empty")
            ),
        ),
    ]
}
