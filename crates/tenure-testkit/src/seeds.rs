//! The seeds of the searches. Each run starts at a new seed, so that coverage grows.

use std::ops::Range;

/// Returns and prints `TENURE_FIRST_SEED`, or else a random seed.
///
/// # Panics
/// If the variable is not a number.
#[must_use]
pub fn first() -> u64 {
    let seed = number_from_env("TENURE_FIRST_SEED").unwrap_or_else(|| rand::random::<u32>().into());
    println!("TENURE_FIRST_SEED={seed}");
    seed
}

/// Returns `count` seeds from the [`first`], or as many as `TENURE_SEEDS` says.
///
/// # Panics
/// If a variable is not a number, or selects no seed.
#[must_use]
pub fn range(count: u64) -> Range<u64> {
    let first = first();
    let seeds = first..first.saturating_add(number_from_env("TENURE_SEEDS").unwrap_or(count));
    assert!(!seeds.is_empty(), "a search must run at least one seed");
    seeds
}

/// Returns the seed that `variable` names for a replay, or else a [`range`].
///
/// # Panics
/// As for [`range`].
#[must_use]
pub fn replayed_or_range(variable: &str, count: u64) -> Range<u64> {
    number_from_env(variable).map_or_else(|| range(count), |seed: u64| seed..seed + 1)
}

/// Returns the number in a variable, if it is set.
///
/// # Panics
/// If the value is not a number.
#[must_use]
pub fn number_from_env<T: std::str::FromStr>(variable: &str) -> Option<T> {
    let text = std::env::var(variable).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{variable} must be a number, but is {text:?}")))
}
