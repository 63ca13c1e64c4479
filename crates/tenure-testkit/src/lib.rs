//! The tests that every engine of `tenure` must pass. They build on the servers, the proxy and the history checker of
//! [`tenure_lab`].
//!
//! To test an engine, implement [`harness::Harness`] for it, and pass a [`suite::Contender`] to [`suite::main`]. This
//! crate is not published, and any of its items may change in any release.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`suite`] | The conformance suite: the cases that every engine must pass. |
//! | [`harness`] | Starts a store, injects faults, and reads its ground truth without the engine's code. |
//! | [`guise`] | Lock variants, with which the mutex's cases also test the other primitives. |
//! | [`cas`] | Stores for the compare-and-swap engine, and its simulator. |
//! | [`late`] | A sweep that delivers each kind of write, or its reply, after the client's timeout. |
//! | [`wire`] | A simulator that runs the real engines against real servers, behind a seeded network. |
//! | [`seeds`] | The seeds of the searches. |
//! | [`examples`] | Builds the workspace's examples for the tests that run them. |
//!
//! References such as "R3" name the rules in the repository's `DESIGN.md`.

// Only the tests use this crate, but a development dependency cannot be optional.
#[cfg(feature = "mysql-async")]
use mysql_async as _;

pub mod cas;
pub mod examples;
pub mod guise;
pub mod harness;
pub mod late;
pub mod seeds;
pub mod suite;
pub mod wire;
