//! Distributed locks with fencing tokens, on Redis, PostgreSQL, MySQL, etcd, ZooKeeper, Kubernetes, S3 or SQLite.
//!
//! Acquiring a lock returns a [`Lease`]. The lease has a time to live (TTL), and the client renews it in the
//! background. Every acquisition also gets a monotonically increasing fencing [`Token`], with which the protected
//! resource can reject a stale holder.
//!
//! A holder that cannot renew its lease is notified before the TTL lets another client acquire the lock. That does not
//! cover a paused process, a forced release or a store that loses data. In those cases the holder finds out late, and
//! only the fencing token protects the resource.
//!
//! ```
//! use std::time::Duration;
//!
//! # async fn charge_card(token: tenure::Token) -> std::io::Result<()> { Ok(()) }
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! // Create one client per process. "memory:" locks only within this client.
//! // Use a URL such as "redis://127.0.0.1:6379" to lock across processes.
//! let tenure = tenure::connect("memory:").await?;
//! let lock = tenure.mutex("orders/42").ttl(Duration::from_secs(30));
//!
//! // The work is cancelled if the lease is lost. The first `?` is for the lock, and the second for the work.
//! lock.run(async |lease| charge_card(lease.token()).await).await??;
//!
//! Ok(tenure.close().await?)
//! # }
//! ```
//!
//! # Where to start
//!
//! | Step | Use |
//! | --- | --- |
//! | Create a client | [`connect`] or [`Tenure::builder`], and [`Tenure::close`]. A SQL database needs [`init`] once. |
//! | Describe a lock | [`Tenure::mutex`], [`rw_lock`](Tenure::rw_lock), [`semaphore`](Tenure::semaphore), [`lock_set`](Tenure::lock_set) or [`election`](Tenure::election), and [`ttl`](Lock::ttl) |
//! | Run a closure under it | [`Lock::run`] waits, [`run_within`](Lock::run_within) waits with a timeout, and [`try_run`](Lock::try_run) skips the work if the lock is held. |
//! | Keep a lease instead | [`Lock::acquire`], [`acquire_within`](Lock::acquire_within) or [`try_acquire`](Lock::try_acquire), and [`Lease::release`] |
//! | Work under a lease | [`Lease::token`] for a [`fence`], [`watch`](Lease::watch) for other tasks, and [`spawn_blocking`](Lease::spawn_blocking) with [`should_stop`](Lease::should_stop) for threads |
//! | Run a job once | [`Tenure::once`] with [`every`](Once::every), `daily_at`, `schedule` or [`tick`](Once::tick), and [`start`](Once::start) in a service, or else [`run`](Once::run) |
//! | Share a rate limit | [`Tenure::rate_limit`], and [`take`](RateLimit::take) or [`try_take`](RateLimit::try_take) |
//! | Handle errors | [`Error::kind`] |
//!
//! A service also chooses a [`Policy`] for outages. [`blocking`] is for programs without Tokio, and [`testing`] for
//! tests.
//!
//! You need no distributed lock if the database can enforce the rule itself, with a unique constraint, a conditional
//! `UPDATE` or a transaction. Within one process, use `tokio::sync::Mutex`. Unless the resource checks the fencing
//! token, a lock avoids duplicate work but does not guarantee correctness.
//!
//! # Engines
//!
//! An *engine* is Tenure's backend for one kind of store. The scheme of the URL selects it, and [`connect`] documents
//! the URL syntax. [`Tenure::guarantees`] returns an engine's guarantees as data.
//!
//! | URL | Engine | Feature |
//! | --- | --- | --- |
//! | `memory:` | [`engine::memory`]: this client only, for tests and examples | Always enabled |
//! | `sqlite:PATH`, `local:` | `engine::sqlite`: a file that the processes of one machine share | `sqlite` |
//! | `redis://` `rediss://` `redis+unix:` | `engine::redis`: one Redis or Valkey server | `redis` |
//! | `redis+sentinel://` `rediss+sentinel://` | `engine::redis`: the primary that the Sentinels report | `redis` |
//! | `redis+cluster://` `rediss+cluster://` | `engine::redis::cluster`: a Redis Cluster | `redis` |
//! | `redlock://` `redlocks://` | `engine::redis::redlock`: a quorum of independent Redis servers | `redis` |
//! | `postgres://` | `engine::postgres`: PostgreSQL, with lease rows or session locks | `postgres` |
//! | `mysql://` | `engine::mysql`: MySQL and MariaDB | `mysql` |
//! | `etcd://` `etcds://` | `engine::etcd`: an etcd cluster | `etcd` |
//! | `zk://` `zks://` | `engine::zookeeper`: a ZooKeeper ensemble | `zookeeper` |
//! | `s3://` | `engine::s3`: a bucket of Amazon S3 or a compatible store | `s3` |
//! | `kubernetes:` | Kubernetes Leases | The crate `tenure-kubernetes` |
//!
#![doc = include_str!("features.md")]
//!
//! # Behavior on every engine
//!
//! - **Time.** Durations are rounded up to milliseconds, and the default TTL is 30 s. The client measures time with a
//!   monotonic clock ([`engine::Moment`]). Its wall clock decides nothing.
//! - **Validity.** A lease is valid from just before the request that granted or renewed it, for the TTL minus a
//!   [drift allowance](engine::drift).
//! - **Fairness.** The tasks of one client acquire in FIFO order. Different clients do so where [`Guarantees::fifo`] is
//!   true.
//! - **Cancellation.** Every future may be dropped at any time, and its documentation states the effect. A request in
//!   flight completes in the background, and any lock that it acquires is released.
//! - **Errors.** An [`Error`] names the operation, the key, the engine and the cause. It also says whether the request
//!   may have taken effect, and what to do.
//! - **Runtime.** Calls need a Tokio runtime with time enabled. A client has one thread for requests and one for
//!   renewals, so a blocked task does not cost a lease. [`Builder::current_runtime`] runs requests on your runtime
//!   instead.
//! - **Metrics.** The client reports to version 0.25 of the `metrics` facade. Without a recorder, it records nothing.
//!
//! The repository has the manual, which starts at `docs/README.md`, and the design rules in `DESIGN.md`.

// On docs.rs, every item shows the features that it needs. Internal features are not shown.
#![cfg_attr(docsrs, feature(doc_cfg))]
#![cfg_attr(docsrs, doc(auto_cfg(hide(feature = "_servers", feature = "_tls"))))]
// The build with all engines still reports the code that none of them uses.
#![cfg_attr(
    not(all(feature = "full", unix)),
    allow(dead_code, unused_macros, reason = "each engine uses only a part of the shared code")
)]

pub mod blocking;
pub mod engine;
pub mod fence;
#[doc(hidden)]
pub mod internals;
pub mod testing;
#[cfg(any(feature = "sqlx-postgres", feature = "sqlx-mysql", feature = "sqlx-sqlite"))]
pub mod version;

mod base;
mod client;
mod contract;
mod core;
mod engine_common;
mod policy;
mod primitives;
mod registry;

pub use self::core::hold::LossCause;
pub use base::background::Background;
pub use base::error::{Context, Error, ErrorKind, Result};
pub use base::guarantees::Guarantees;
pub use base::key::{Key, MAX_KEY_BYTES, Token};
pub use base::time::DEFAULT_TTL;
pub use client::Tenure;
pub use client::builder::Builder;
pub use client::connect::connect;
pub use client::init::{Ready, init, init_script};
pub use client::inspect::{Listing, Pruned};
#[cfg(feature = "_servers")]
pub use engine::Credentials;
pub use engine::{Holder, MAX_LEADER_VALUE_BYTES, Mode, Released, View};
pub use policy::{Outage, Policy, Retry};
pub use primitives::election::{Election, Leader, Leadership};
pub use primitives::lease::Lease;
pub use primitives::lock::{Lock, MAX_VALUE_BYTES};
pub use primitives::lock_set::{LeaseSet, LockSet};
pub use primitives::once::{
    Begun, JobOutcome, JobRun, JobStatus, Jobs, LastRun, Once, Run, RunState, ScheduledTime,
};
pub use primitives::rate_limit::{RateDecision, RateGrant, RateLimit};
pub use primitives::rw_lock::RwLock;
pub use primitives::semaphore::Semaphore;
pub use primitives::watch::{LeaseEnd, LeaseSetWatch, LeaseWatch};
pub use primitives::work_loop::{JobHandle, Work, WorkResult};

/// The crates whose types appear in this API, and the `metrics` facade, in the versions that Tenure uses.
pub mod reexports {
    pub use metrics;
    #[cfg(feature = "fence-redis")]
    pub use redis;
    #[cfg(feature = "_tls")]
    pub use rustls;
    #[cfg(any(
        feature = "mysql",
        feature = "sqlx-mysql",
        feature = "sqlx-postgres",
        feature = "sqlx-sqlite"
    ))]
    pub use sqlx;
    #[cfg(feature = "postgres")]
    pub use tokio_postgres;
}

/// The examples in the README and the manual run as doctests.
#[cfg(doctest)]
#[doc = include_str!("../../../README.md")]
struct Readme;

/// The guides whose examples need no feature.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/guides/outages.md")]
#[doc = include_str!("../../../docs/guides/rust.md")]
struct Guide;

/// The guide to rate limits, whose examples need no feature either.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/guides/rate-limits.md")]
struct RateLimitGuide;

/// The guide that uses daily jobs.
#[cfg(all(doctest, feature = "daily"))]
#[doc = include_str!("../../../docs/guides/scheduled-jobs.md")]
struct JobsGuide;

/// The guide whose examples need databases and web servers.
#[cfg(all(
    doctest,
    feature = "postgres",
    feature = "sqlx-postgres",
    feature = "sqlx-sqlite",
    feature = "fence-redis",
    feature = "axum"
))]
#[doc = include_str!("../../../docs/guides/fencing.md")]
struct FenceGuide;
