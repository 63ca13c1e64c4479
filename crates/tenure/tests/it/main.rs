//! Tests of the public API, mostly on the memory engine and a paused clock.

mod blocking;
mod calls;
mod closing;
mod election;
mod events;
mod from_env;
mod future_sizes;
mod handoffs;
mod hot_keys;
mod late_replies;
mod leader_loop;
mod lease;
mod lock_set;
mod logging;
mod losses;
mod metrics;
mod modes;
mod mutex;
mod naming;
mod nesting;
mod once;
mod outside_engine;
mod policy;
mod rate_limit;
mod retry;
mod scripted;
mod settings;
mod should_stop;
#[cfg(feature = "sqlite")]
mod shutdown;
mod single_attempts;
mod slots;
mod spawn_blocking;
#[cfg(feature = "sqlite")]
mod sqlite;
mod support;
mod token;
mod traits;
mod url;
mod wakeups;
mod watch;
