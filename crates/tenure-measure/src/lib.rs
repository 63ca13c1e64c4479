//! The code that `tenure bench`, `seckill` and `cargo xtask bench` share: CPU times, plots and number formats.
//!
//! This crate is internal to Tenure. Any of its items may change in any release.

pub mod cpu;
pub mod format;
pub mod plot;
