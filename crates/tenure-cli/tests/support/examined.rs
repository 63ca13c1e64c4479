//! The report of `tenure doctor --json`.

use serde_json::Value;

use crate::support::{Launch, tenure};

/// Runs the doctor, and returns its report and exit status.
pub(crate) fn examined(words: &[&str]) -> (Value, i32) {
    let end = tenure(&["doctor", "--json"]).args(words).finish();
    (end.json(), end.code())
}

/// The levels of one check, with one entry per server.
pub(crate) fn levels<'a>(json: &'a Value, check: &str) -> Vec<&'a str> {
    let findings = json["findings"].as_array().unwrap().iter();
    findings.filter(|finding| finding["check"] == check).map(|it| it["level"].as_str().unwrap()).collect()
}

/// Asserts that each check was made and has only the given level.
#[track_caller]
pub(crate) fn assert_levels(json: &Value, wanted: &[(&str, &str)]) {
    for (check, level) in wanted {
        let found = levels(json, check);
        assert!(!found.is_empty() && found.iter().all(|it| it == level), "{check} is not {level}: {json:#}");
    }
}
