//! The code that `tenure bench`, `seckill` and `cargo xtask bench` share: CPU times, plots and number formats.
//!
//! This crate is internal to Tenure. Any of its items may change in any release.

#![allow(missing_docs, reason = "the crate is internal, and most of its names need no comment")]

pub mod cpu;
pub mod format;
pub mod plot;
