//! Tells a missed time bound from any other violation in a history that was recorded in real time.

use tenure_lab::judge::{Annotation, Expectations, History, Verdict, judge, late_holders, saved};
use tenure_lab::patience::{MAX_DELAY, miss_bound};
use tenure_lab::stalls::keep_history;

/// A history has missed only a time bound if it is sound once short delays are allowed, and has no two holders.
#[track_caller]
pub(crate) fn assert_sound(verdict: &Verdict, history: History, expectations: &Expectations) {
    let late_holders = late_holders::check(&history);
    if !verdict.is_sound() || !matches!(late_holders, Ok(0)) {
        keep_history(&Vec::from_iter(saved::lines(&history)).join("\n"));
    }
    late_holders.unwrap();
    if verdict.is_sound() {
        return;
    }
    assert!(matches!(verdict.violated(), Some("loss_told" | "served")), "{verdict}");
    let with_delays = Expectations {
        slack: expectations.slack + MAX_DELAY,
        patience: expectations.patience + MAX_DELAY,
        ..expectations.clone()
    };
    let remaining = judge(&history.annotated([Annotation::Slack { allowed: MAX_DELAY }]), &with_delays);
    assert!(remaining.is_sound(), "{remaining}");
    miss_bound(verdict);
}
