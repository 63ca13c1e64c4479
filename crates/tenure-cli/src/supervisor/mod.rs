//! Runs a command under a lock, and stops it before the lock can pass to another client. `tenure run` and
//! `tenure elect` share this code.
//!
//! # Processes
//!
//! ```text
//! tenure               holds and renews the lock; receives signals from the user and the terminal
//! │ ▲
//! │ │ socket pair      orders go down and reports come up (`protocol`)
//! ▼ │
//! └─ supervisor        the same executable, in its own process group; on Linux a subreaper
//!    └─ command        the leader of another process group
//!       └─ descendants
//! ```
//!
//! | Module | Runs in | Purpose |
//! | --- | --- | --- |
//! | [`job`] | `tenure` | The steps from the acquisition to the release, and the resulting exit status |
//! | [`hook`] | `tenure` | `--on-gain` and `--on-loss`, each under a separate supervisor |
//! | [`timed`] | `tenure` | A command without a lock, for `tenure cron --on-failure` |
//! | [`monitor`] | `tenure` | The event loop while the command runs |
//! | [`standby`] | `tenure` | Starts the supervisor process, if possible ahead of the command |
//! | [`handle`] | `tenure` | Talks to the supervisor, and takes over if it fails |
//! | [`terminal`] | `tenure` | Lends the controlling terminal to the command |
//! | [`process`] | supervisor | The supervisor's event loop and states |
//! | [`process_tree`] | supervisor | Signals the command's processes, which [`crate::platform`] finds |
//!
//! # Threads
//!
//! In `tenure`, all of this code runs in one task on the main thread. The library renews the lease on its own threads.
//! Messages are [queued](crate::output::stderr), so a blocked log stalls none of them.
//! The supervisor has no async runtime. The two processes share no memory, so there are no mutexes.
//!
//! # Invariants
//!
//! 1. The command starts only while the lease is valid, and the supervisor knows the lease's deadline before the start.
//! 2. The supervisor enforces the last deadline that it has received, using its own timer. A stalled `tenure` therefore
//!    cannot keep the command alive. Deadlines only move forward.
//! 3. `tenure` releases the lock only after all of the command's processes have exited.
//! 4. Each of the two processes covers the failure of the other. If `tenure` dies, the supervisor reads end of file and
//!    stops the command. If the supervisor dies or stalls, `tenure` kills it and the command's processes.
//!
//! The user can weaken these invariants: `--on-lost ignore` disables the deadline, and `--release-at-exit` releases the
//! lock while descendants still run. Descendants that have detached are exempt if the command exits on its own.
//! If a process survives SIGKILL, `tenure` keeps the lock until that process has exited or the lease is lost.
//!
//! # Deadlines
//!
//! | Time | Event |
//! | --- | --- |
//! | one grace period before the lease expires | The supervisor sends SIGTERM. |
//! | 2% of the TTL before the lease expires | The supervisor sends SIGKILL. |
//! | 1% of the TTL before the lease expires | `tenure` takes over, if it knows of the loss and the supervisor is not done. |
//!
//! All times are on the clock of [`Moment`](tenure::engine::Moment), which both processes share and which keeps running
//! while the machine is suspended.

pub(crate) mod executable;
mod handle;
pub(crate) mod hook;
pub(crate) mod job;
mod monitor;
pub(crate) mod process;
mod process_tree;
pub(crate) mod protocol;
pub(crate) mod standby;
mod terminal;
pub(crate) mod timed;
