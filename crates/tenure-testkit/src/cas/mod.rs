//! Stores for testing the compare-and-swap engine, [`tenure::engine::cas`], without a server.
//!
//! | Type | Purpose |
//! | --- | --- |
//! | [`MemoryStore`] | A complete store in one file, and the example in `docs/internals/adding-an-engine.md`. |
//! | [`FaultyStore`] | Wraps any store, and injects the seeded faults that the engine must tolerate. |
//! | [`LeaseStore`] | A store with its own field for the holder, which other programs can write. |
//! | [`CellServer`] | Serves a memory store over TCP, so that the suite can put a proxy in front of it. |
//! | [`sim::Simulation`] | Runs the real core over a faulty store, with or without a deliberate mistake. |

mod faulty;
mod lease;
pub mod memory;
mod remote;
mod server;
pub mod sim;

pub use self::faulty::{FaultyStore, Requests, StoreFaults};
pub use self::lease::LeaseStore;
pub use self::memory::MemoryStore;
pub use self::server::CellServer;
