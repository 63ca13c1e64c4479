//! The interface between Tenure and the stores that hold its locks.
//!
//! An *engine* is Tenure's backend for one kind of store. [`Engine`] is the contract that every engine fulfills, and
//! the rest of the crate is written against it. Most programs only use [`connect`](crate::connect) or the
//! [`Builder`](crate::Builder). This module is useful in three cases:
//!
//! - To open an engine directly, such as Redis with a dialer, use the `Options` of its submodule and a [`Background`].
//!   Then pass both to `Tenure::with_background(engine, background)`.
//! - To list the engines of this build and their guarantees, call [`known`].
//! - To write or wrap an engine, implement [`Engine`], and run the suite of `tenure-testkit` against it. A store
//!   with compare-and-swap needs only the smaller trait of the module `cas`. [`register`] gives the engine a URL.

// This file only gathers the public paths. No other module of the crate imports anything from it but an engine.

#[cfg(feature = "cas")]
pub mod cas;
#[cfg(feature = "etcd")]
pub mod etcd;
pub mod memory;
#[cfg(feature = "mysql")]
pub mod mysql;
#[cfg(feature = "postgres")]
pub mod postgres;
#[cfg(feature = "redis-plain")]
pub mod redis;
#[cfg(feature = "s3")]
pub mod s3;
#[cfg(all(feature = "sqlite", unix))]
pub mod sqlite;
#[cfg(feature = "zookeeper")]
pub mod zookeeper;

pub use crate::base::background::{Background, Clock};
pub use crate::base::guarantees::{Ends, Wakes};
pub use crate::base::key::Owner;
pub use crate::base::time::{Moment, drift, handoff_ttl, refresh_interval};
pub use crate::contract::{
    AcquireRequest, Answer, AttemptKind, Busy, Cursor, Demand, Engine, EventListener, Grant, Holder,
    Interest, LockEntry, MAX_LEADER_VALUE_BYTES, MAX_RENEWAL_BATCH, Mode, Page, PrunePage, RateReply,
    RateRequest, RateTake, Record, RecordPage, Released, RenewRequest, Renewed, StoreEvent, View, Wake,
    Woken,
};
#[cfg(feature = "_servers")]
pub use crate::engine_common::credentials::Credentials;
pub use crate::registry::{Connect, Known, known, register};
