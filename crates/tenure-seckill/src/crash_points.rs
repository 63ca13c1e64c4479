//! Points in the middle of an order at which a test can abort the process.
//!
//! `SECKILL_DIES_AT=after-cache:30` names a point, and how often the process passes it before it aborts. An order
//! passes `after-cache`. A batch of orders passes `before-commit` and `after-commit`.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

/// Aborts the process if `SECKILL_DIES_AT` selects this pass of this point.
pub(crate) fn reached(point: &str) {
    static CHOSEN: OnceLock<Option<(String, AtomicU64)>> = OnceLock::new();
    let chosen = CHOSEN.get_or_init(|| {
        let text = std::env::var("SECKILL_DIES_AT").ok()?;
        let (name, before) = text.split_once(':').unwrap_or((&text, "0"));
        Some((name.to_owned(), AtomicU64::new(before.parse().ok()?)))
    });
    let Some((name, before)) = chosen.as_ref().filter(|(name, _)| name == point) else { return };
    let passes = before.try_update(Ordering::SeqCst, Ordering::SeqCst, |left| left.checked_sub(1));
    if passes.is_err() {
        eprintln!("seckill: SECKILL_DIES_AT={name}");
        std::process::abort();
    }
}
