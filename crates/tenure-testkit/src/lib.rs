//! Tools for testing the engines of `tenure`, including engines that are written in other crates.
//!
//! To test an engine, implement [`harness::Harness`] for it, and pass a [`suite::Contender`] to [`suite::main`].
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`suite`] | The conformance suite: the cases that every engine must pass. |
//! | [`harness`] | Starts a store, injects faults, and reads its ground truth without the engine's code. |
//! | [`guise`] | Lock variants, with which the mutex's cases also test the other primitives. |
//! | [`server`] | Server processes and replicated deployments. |
//! | [`proxy`] | A proxy that cuts, holds and delays connections. |
//! | [`raw`] | Minimal clients that share no code with the engines. |
//! | [`sim`] | A deterministic simulator that runs the real core on a paused clock. |
//! | [`chaos`] | An engine wrapper that injects seeded network faults. |
//! | [`cas`] | Stores for the compare-and-swap engine: one in memory, and a wrapper that injects faults. |
//! | [`late`] | A sweep that delivers each kind of write, or its reply, after the client's timeout. |
//! | [`judge`] | The history checker, which tests a recorded run against the invariants. |
//! | [`broken`] | Engines with one deliberate mistake each, which the tests must detect. |
//! | [`work`] | Workers that acquire, write and release while faults are injected. |
//! | [`register`] | Files that reveal whether mutual exclusion and fencing held. |
//! | [`patience`] | Timeouts that tolerate a busy machine. |
//!
//! References such as "R3" name the rules in the repository's `DESIGN.md`.
//!
//! # Stability
//!
//! Any item may change in any release, so keep this crate at the same version as `tenure`.

// Only the tests use this crate, but a development dependency cannot be optional.
#[cfg(feature = "mysql-async")]
use mysql_async as _;

#[macro_use]
mod forward;

pub mod broken;
pub mod cas;
pub mod chaos;
pub mod examples;
pub mod guise;
pub mod harness;
pub mod judge;
pub mod late;
pub mod patience;
pub mod proxy;
pub mod raw;
pub mod register;
pub mod seeds;
pub mod server;
pub mod sim;
pub mod stalls;
pub mod suite;
pub mod wire;
pub mod work;
