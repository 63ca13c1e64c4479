//! The code that `tenure bench`, `seckill` and `cargo xtask bench` share: CPU times, plots and number formats.
//!
//! This crate is internal to Tenure. Any of its items may change in any release.

#[doc(hidden)]
pub mod cpu;
#[doc(hidden)]
pub mod format;
#[doc(hidden)]
pub mod plot;
