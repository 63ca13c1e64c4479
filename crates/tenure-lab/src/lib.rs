//! The tools with which the `tenure` command and Tenure's tests examine a store.
//!
//! This crate is internal to Tenure. Any of its items may change in any release.
//!
//! Every module except [`raw`] needs the feature `full`.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`raw`] | Minimal clients that share no code with the engines. |
//! | `server` | Server processes and replicated deployments. |
//! | `proxy` | A proxy that cuts, holds and delays connections. |
//! | `work` | Workers that acquire, write and release while faults are injected. |
//! | `register` | Files that reveal whether mutual exclusion and fencing held. |
//! | `judge` | The history checker, which tests a recorded run against the invariants. |
//! | `stalls` | Measures when a holder could not run. |
//! | `sim` | A deterministic simulator that runs the real core on a paused clock. |
//! | `chaos` | An engine wrapper that injects seeded network faults. |
//! | `broken` | Engines with one deliberate mistake each, which the tests must detect. |
//! | `patience` | Timeouts that tolerate a busy machine. |
//!
//! References such as "R3" name the rules in the repository's `DESIGN.md`.

pub mod raw;

#[cfg(feature = "full")]
#[macro_use]
mod forward;

#[cfg(feature = "full")]
pub mod broken;
#[cfg(feature = "full")]
pub mod chaos;
#[cfg(feature = "full")]
pub mod judge;
#[cfg(feature = "full")]
pub mod patience;
#[cfg(feature = "full")]
pub mod proxy;
#[cfg(feature = "full")]
pub mod register;
#[cfg(feature = "full")]
pub mod server;
#[cfg(feature = "full")]
pub mod sim;
#[cfg(feature = "full")]
pub mod stalls;
#[cfg(feature = "full")]
pub mod work;
