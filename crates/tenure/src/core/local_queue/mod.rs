//! Local queues: the tasks of one client that want one key in one mode.
//!
//! The tasks in a *shared* queue have one entry in the store and take turns on one grant. Passing the grant to the next
//! task, a *local handoff*, sends no request. Only exclusive locks use shared queues. Each reader, holder of permits,
//! election candidate and degraded lease has a *private* queue with one task.
//!
//! [`queue`] decides whose turn it is, [`progress`] follows the acquisition, and [`outage`] keeps the deadlines of
//! tasks that wait for an unavailable store. All three keep their data in the queue's state.
//!
//! # States
//!
//! | From | Event | To |
//! | --- | --- | --- |
//! | `Idle` | The first task joins, or a converted hold is adopted. | `Working` |
//! | `Idle` | A private queue starts a degraded lease. | `Degraded`, which is final |
//! | `Working` | The operation acquires the lock, and a waiter accepts it. | `Held` |
//! | `Working` | The operation finds no waiter, or is dropped with its runtime. | `Idle` |
//! | `Held` | A turn ends, and the next waiter takes over the hold. | `Held` |
//! | `Held` | A turn ends without a local handoff. An operation releases the lock, then serves the waiters. | `Working` |
//! | `Held` | The renewer reports a loss, the hold is converted, or the client closes. An operation serves the waiters. | `Working` |
//!
//! # Threads
//!
//! A `Working` queue has one operation, and a held lock needs no task. The task that starts an operation polls it,
//! which saves a thread switch for an uncontended lock. The operation moves to the request runtime when that task goes
//! away, when other tasks depend on the operation, or when it waits in the store's queue. The renewer's thread enters a
//! queue only to report a loss.
//!
//! # Lock order
//!
//! The operation slot comes first, then the queue's state, then its queue entry, the releases in flight or the count of
//! held keys. An operation is polled with the slot locked, so it may take any other lock but must not use the slot. The
//! registry and the renewer's schedule are never locked together with a queue's state. Dropping a queue locks the
//! registry, and dropping an armed [`Turn`] locks the state, so neither may be dropped under that lock. An engine may
//! hold its own lock while it asks whether a task waits, so no engine is called under the state.
//!
//! # Invariants
//!
//! - At most one turn on a hold is active, and each turn has a greater fencing token than the one before.
//! - Waiters get their turns in order of arrival.
//! - Local handoffs are bounded in number and in time, so other clients are not starved (fairness, R8).
//! - A grant that no waiter can use is released by the operation that acquired it.
//! - A single attempt is told that the lock is held only if this client holds it or the store has said so. While the
//!   operation's request is unanswered, the attempt waits for that reply.
//! - An operation that releases, or whose last waiter has left, counts as a [release in flight](super::releases).
//! - No task joins a queue after the client has closed it.
//!
//! # Cancellation
//!
//! Dropping a waiting task removes it from the queue, but its operation runs to completion (cancel safety, R3).
//! Dropping a [`Turn`] ends it, and any release then runs on the request runtime.

mod operation_slot;
mod outage;
mod progress;
mod queue;
mod registry;
mod serve;
mod timeout;
mod turn;
mod waiting;

pub(crate) use self::progress::Place;
pub(crate) use self::queue::LocalQueue;
pub(super) use self::registry::LocalQueues;
pub(crate) use self::turn::Turn;
