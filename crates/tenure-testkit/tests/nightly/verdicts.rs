//! Tells a missed time bound from any other violation in a history that was recorded in real time.

use tenure_testkit::judge::{Annotation, Expectations, History, Verdict, judge};
use tenure_testkit::patience::{MAX_DELAY, miss_bound};

/// A history has missed only a time bound if it is sound once short delays are allowed.
#[track_caller]
pub(crate) fn assert_sound(verdict: &Verdict, history: History, expectations: &Expectations) {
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
