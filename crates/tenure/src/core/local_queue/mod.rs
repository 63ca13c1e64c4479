//! Local queues: the tasks of one client that want one key in one mode.
//!
//! An acquisition belongs to its queue, and its grant goes to the oldest task that still waits. A task's use of that
//! hold is a *turn*. When a turn ends, the next task may take over the hold without a request, which is a *local
//! handoff*. Readers with renewal have their turns on one hold concurrently. Each election candidate, job and degraded
//! lease has a *private* queue with one task.
//!
//! # State
//!
//! | Part of the [`state`] | Begins when | Ends when |
//! | --- | --- | --- |
//! | A waiting [task](tasks) | It joins | It gets a turn, leaves, or is dismissed with "busy" or an error |
//! | An acquisition, with its [`progress`] | More tasks wait than the others can serve, and the window has room | It yields a hold, fails, or is no longer wanted |
//! | A [hold](holds) | An acquisition yields it, or a converted hold is adopted | Its last turn ends without a local handoff, it is lost, or it is converted |
//! | A release | A hold has no turn left | The store replies |
//!
//! A transition in [`queue`] changes only what its event concerns. [`State::settle`](state::State::settle) then derives
//! the rest: which single attempts are busy, which acquisitions start or end, and which count as cleanups. A mutex is
//! the case in which a client can have only one acquisition, hold or release at a time.
//!
//! # Threads
//!
//! Each acquisition and each release is an [operation](serve), and a held lock needs no task. A task that finds its
//! queue idle polls the operation itself, which saves a thread switch for an uncontended lock. The operation moves to
//! the request runtime when that task goes away, when other tasks depend on it, or when it waits in the store's queue.
//! All other operations start there. The renewer's thread enters a queue only to report a loss.
//!
//! # Lock order
//!
//! The operation slot comes first, then the queue's state, then a queue entry, the releases in flight or the count of
//! held keys. An operation is polled with the slot locked, so it may take any other lock but must not use the slot. The
//! registry and the renewer's schedule are never locked together with a queue's state. Dropping a queue locks the
//! registry, and dropping an operation or an armed [`Turn`] locks the state, so none may be dropped under that lock. An
//! engine may hold its own lock while it asks whether a task waits, so no engine is called under the state.
//!
//! # Invariants
//!
//! - Only readers have concurrent turns on a hold. Each turn has a greater fencing token than the one before.
//! - Tasks get their turns in order of arrival.
//! - A hold's turns are bounded in number and in time, so other clients are not starved (fairness, R8).
//! - A grant that no task can use is released.
//! - An acquisition that has begun to leave the store's queue serves no task (finished owners, R20).
//! - A single attempt is told "busy" only by a request that was sent after it began, or because this queue has an entry
//!   in the store's queue or all the holds that its mode allows.
//! - No task joins a queue after the client has closed it.
//!
//! # Cancellation
//!
//! Dropping a waiting task removes it from the queue, but every operation runs to completion (cancel safety, R3).
//! Dropping a [`Turn`] ends it, and any release then runs on the request runtime.

mod holds;
mod operation_slot;
mod outage;
mod progress;
mod queue;
mod registry;
mod serve;
mod state;
mod tasks;
mod timeout;
mod turn;
mod waiting;

pub(crate) use self::progress::Place;
pub(crate) use self::queue::LocalQueue;
pub(super) use self::registry::LocalQueues;
pub(crate) use self::turn::Turn;
