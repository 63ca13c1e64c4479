//! A flash sale that never sells more than there is: many want to buy, few units are left, and anything may fail.
//!
//! An order passes these layers. Each can say no; only the last one says yes.
//!
//! | layer | stops | without it |
//! | --- | --- | --- |
//! | [`admission`] | buyers that are denied, or exceed a rate limit | the next ones do more work |
//! | `sold_out`, a flag in each node | late buyers, for a moment | the next one does |
//! | [`cache`] | buyers that are late, or have bought already | the database does |
//! | [`turns`] | two requests of one buyer at a time | the database refuses the second |
//! | [`books`] | all buyers, once nothing is left | there is no sale |
//!
//! [`service`] puts them together, [`reconcile`] repairs what a crash left between them.

pub mod admission;
pub mod books;
pub mod cache;
mod gate;
pub mod http;
mod limit;
mod operator;
mod points;
pub mod reconcile;
pub mod sale;
pub mod service;
mod sold_out;
pub mod turns;

/// The time by this machine's clock, in milliseconds since 1970.
#[must_use]
pub fn now_ms() -> i64 {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    i64::try_from(now.as_millis()).unwrap_or(i64::MAX)
}

/// A time in milliseconds since 1970 as people read it, in UTC; for those before 1970, 1970.
fn utc(ms: i64) -> String {
    let seconds = ms.max(0) / 1000;
    let (mut days, of_day) = (seconds / 86_400, seconds % 86_400);
    let is_leap = |year: i64| year % 4 == 0 && (year % 100 != 0 || year % 400 == 0);
    let mut year = 1970;
    while days >= 365 + i64::from(is_leap(year)) {
        days -= 365 + i64::from(is_leap(year));
        year += 1;
    }
    let mut month = 0;
    let lengths = [31, 28 + i64::from(is_leap(year)), 31, 30, 31, 30, 31, 31, 30, 31, 30, 31];
    while days >= lengths[month] {
        days -= lengths[month];
        month += 1;
    }
    let (hour, minute, second) = (of_day / 3600, of_day / 60 % 60, of_day % 60);
    format!("{year}-{:02}-{:02}T{hour:02}:{minute:02}:{second:02}Z", month + 1, days + 1)
}

#[cfg(test)]
mod tests {
    #[test]
    fn dates_are_right_in_leap_years_too() {
        for (ms, date) in [
            (0, "1970-01-01T00:00:00Z"),
            (951_782_400_000, "2000-02-29T00:00:00Z"),
            (1_798_761_599_999, "2026-12-31T23:59:59Z"),
            (4_107_542_400_000, "2100-03-01T00:00:00Z"),
        ] {
            assert_eq!(super::utc(ms), date);
        }
    }
}
