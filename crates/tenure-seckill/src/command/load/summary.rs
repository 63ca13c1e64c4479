//! Describes the report of a load run in a few plain lines.

use serde_json::Value;

/// The layers in their order, each with the labels under which the service counts its rejections.
const LAYERS: [(&str, &[&str]); 5] = [
    ("rules", &["rules"]),
    ("cache", &["flag", "cache"]),
    ("admission", &["queue"]),
    ("lock", &["turns"]),
    ("database", &["database"]),
];

/// `requests` is the number of requests that the nodes have answered, and `winners` that of the buyers with an order.
pub(super) fn describe(report: &Value, requests: u64, winners: u64) -> String {
    let audit = &report["audit"];
    let repeats = report["outcomes"]["accepted"].as_u64().unwrap_or(0).saturating_sub(winners);
    let stopped = LAYERS.map(|(layer, labels)| {
        let stopped: u64 = labels.iter().filter_map(|label| report["stopped_by"][label].as_u64()).sum();
        format!("{layer} {:.1}%", 100.0 * stopped as f64 / requests.max(1) as f64)
    });
    let ms = |figure: &str| report[figure].as_f64().unwrap_or(0.0) / 1000.0;
    [
        format!(
            "Sold:      {} of {} units, after {} cancelled orders",
            audit["units_sold"], audit["units_given"], report["given_up"]
        ),
        format!("Requests:  {requests}, of which {winners} created an order and {repeats} repeated one"),
        format!("Stopped:   {}", stopped.join(", ")),
        format!("Orders:    p50 {:.0} ms, p99 {:.0} ms", ms("accepted_p50_us"), ms("accepted_p99_us")),
        format!("Audit:     {}", describe_audit(audit)),
    ]
    .join("\n")
}

fn describe_audit(audit: &Value) -> String {
    let findings = audit["findings"].as_array().into_iter().flatten();
    let mut faults: Vec<&str> = findings.filter_map(|finding| finding["what"].as_str()).collect();
    if audit["cache_agrees"] == false {
        faults.push("the cache differs from the database");
    }
    if faults.is_empty() && audit["sound"] == true {
        return "passed, so no unit was oversold or lost".to_owned();
    }
    format!("FAILED: {}", faults.join("; "))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_failed_audit_names_its_findings() {
        let audit = json!({ "sound": false, "findings": [{ "what": "tea is -1" }], "cache_agrees": false });
        assert_eq!(describe_audit(&audit), "FAILED: tea is -1; the cache differs from the database");
    }
}
