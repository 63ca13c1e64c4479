//! The reasons for which the service rejects a request.

use std::time::Duration;

use crate::admission::Rejected;
use crate::database::{Barriers, DatabaseError, OrderFailure};
use crate::sale::{Name, Sale, Shortage, State};

/// Retry delays are spread over this range, so that buyers who were rejected together do not return together.
const RETRY_DELAY_MS: std::ops::Range<u64> = 0..3000;

/// Why a request was rejected. Its [`code`](Refusal::code) appears in responses, metrics and reports.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The sale, item or order does not exist.
    #[error("there is no such sale, item or order")]
    Unknown,
    /// The sale has no such item.
    #[error("the sale has no item \"{0}\"")]
    NoItem(Name),
    /// A sale of this name exists with other terms or another initial stock. Holds that sale.
    #[error("a sale of this name exists with other terms or another initial stock")]
    Exists(Sale),
    /// The request is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The `Idempotency-Key` was used for a different request.
    #[error("this Idempotency-Key was used for a different request; use a new key")]
    Reused,
    /// The order's state forbids the operation.
    #[error("the order is {}; {}", .0.name(), next_steps(*.0))]
    Settled(State),
    /// The sale cannot be removed, because an order is paid, can still be paid or is due a refund.
    #[error("the sale has orders that are paid, can still be paid or are due a refund")]
    InUse,
    /// The sale is not open.
    #[error("the sale is not open")]
    Closed,
    /// The buyer is on the blocklist.
    #[error("this buyer is not allowed to buy")]
    Denied,
    /// A rate limit is exceeded. Holds the time after which to retry.
    #[error("the rate limit is exceeded; retry after Retry-After")]
    TooOften(Duration),
    /// The order has more units than the sale allows. Holds the limit.
    #[error("an order in this sale must have at most {0} units")]
    TooMany(u32),
    /// The buyer already has a live order. Holds its number, if that is known.
    #[error("this buyer already has an order in this sale")]
    AlreadyBought(Option<String>),
    /// Too few units are available. More can become available when orders are cancelled or expire.
    #[error("too few units are left")]
    SoldOut,
    /// The request would wait too long, and created no order. Holds the time after which to retry.
    #[error("the service is overloaded, but the sale is not sold out; retry after Retry-After")]
    Overloaded(Duration),
    /// The database is unavailable, and the request created no order. Holds the time after which to retry.
    #[error("the service is unavailable, but the sale is not sold out; retry after Retry-After")]
    Away(Duration),
    /// The request may have taken effect. Holds the time after which to repeat it.
    #[error("the outcome is unknown; repeat the request with the same Idempotency-Key after Retry-After")]
    Busy(Duration),
}

impl Refusal {
    /// Returns the name of the refusal in responses and metrics.
    #[must_use]
    pub fn code(&self) -> &'static str {
        match self {
            Refusal::Unknown | Refusal::NoItem(_) => "unknown",
            Refusal::Exists(_) => "exists",
            Refusal::Invalid(_) => "invalid",
            Refusal::Reused => "key-reused",
            Refusal::Settled(_) => "settled",
            Refusal::InUse => "in-use",
            Refusal::Closed => "closed",
            Refusal::Denied => "denied",
            Refusal::TooOften(_) => "too-often",
            Refusal::TooMany(_) => "too-many-units",
            Refusal::AlreadyBought(_) => "already-bought",
            Refusal::SoldOut => "sold-out",
            Refusal::Overloaded(_) => "overloaded",
            Refusal::Away(_) => "unavailable",
            Refusal::Busy(_) => "busy",
        }
    }

    /// Whether the service has not decided the request, and its buyer should repeat it.
    pub(super) fn is_transient(&self) -> bool {
        matches!(self, Refusal::Overloaded(_) | Refusal::Away(_) | Refusal::Busy(_))
    }

    pub(super) fn overloaded() -> Refusal {
        Refusal::Overloaded(retry_delay())
    }

    pub(super) fn unavailable() -> Refusal {
        Refusal::Away(retry_delay())
    }

    pub(super) fn outcome_unknown() -> Refusal {
        Refusal::Busy(retry_delay())
    }

    /// Converts an error that has already been logged.
    pub(super) fn from_logged(error: DatabaseError) -> Refusal {
        match error {
            DatabaseError::SoldOut(_) => Refusal::SoldOut,
            DatabaseError::AlreadyBought(order) => Refusal::AlreadyBought(Some(order)),
            DatabaseError::Unknown => Refusal::Unknown,
            DatabaseError::Reused => Refusal::Reused,
            DatabaseError::InUse => Refusal::InUse,
            DatabaseError::Closed => Refusal::Closed,
            DatabaseError::Contended => Refusal::overloaded(),
            DatabaseError::Stale | DatabaseError::Failed(_) | DatabaseError::Unopened { .. } => {
                Refusal::outcome_unknown()
            }
        }
    }
}

fn retry_delay() -> Duration {
    Duration::from_millis(rand::random_range(RETRY_DELAY_MS))
}

/// Returns the value of `Retry-After` for a delay: whole seconds, rounded up, and never zero.
pub(crate) fn retry_after_seconds(delay: Duration) -> u64 {
    delay.as_secs() + 1
}

/// Describes what can still be done with an order.
fn next_steps(state: State) -> &'static str {
    match state {
        State::Paid => "the operator can ship it, or cancel it and then record the refund",
        State::Shipped => "a shipped order is final, and returns are not handled by this service",
        State::RefundDue => "the operator can only record its refund",
        State::Refunded => "a refunded order is final",
        State::Reserved | State::Cancelled | State::Expired => "it has not been paid",
    }
}

impl From<Rejected> for Refusal {
    fn from(rejected: Rejected) -> Refusal {
        match rejected {
            Rejected::Denied => Refusal::Denied,
            Rejected::TooOften(wait) => Refusal::TooOften(wait),
        }
    }
}

impl From<DatabaseError> for Refusal {
    fn from(error: DatabaseError) -> Refusal {
        if matches!(error, DatabaseError::Failed(_) | DatabaseError::Unopened { .. }) {
            tracing::warn!(%error, "a database operation failed");
        }
        Refusal::from_logged(error)
    }
}

/// The layer that rejected an order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Layer {
    Rules,
    Flag,
    Cache,
    Admission,
    Lock,
    Database,
}

impl Layer {
    /// Returns the layer's label in `seckill_stopped_total`.
    pub(super) fn label(self) -> &'static str {
        match self {
            Layer::Rules => "rules",
            Layer::Flag => "flag",
            Layer::Cache => "cache",
            Layer::Admission => "queue",
            Layer::Lock => "turns",
            Layer::Database => "database",
        }
    }

    pub(super) fn rejects(self, refusal: Refusal) -> Rejection {
        Rejection { refusal, evidence: None, layer: self, has_lost_race: false }
    }
}

/// The rejection of an order, with the details that the public [`Refusal`] has no room for.
#[derive(Clone, Debug)]
pub(crate) struct Rejection {
    pub(crate) refusal: Refusal,
    pub(crate) evidence: Option<Evidence>,
    pub(super) layer: Layer,
    /// Whether the write has lost against a concurrent change, such as units that came back. That shows no fault.
    pub(super) has_lost_race: bool,
}

/// The facts behind a rejection, which decide what to do next.
#[derive(Clone, Debug)]
pub(crate) enum Evidence {
    Shortage(Shortage),
    Hours {
        opens_at: i64,
        closes_at: i64,
    },
    /// The write's epoch had ended when it read these barriers.
    Fence(Barriers),
}

impl Rejection {
    pub(super) fn sold_out(layer: Layer, shortage: Option<Shortage>) -> Rejection {
        Rejection { evidence: shortage.map(Evidence::Shortage), ..layer.rejects(Refusal::SoldOut) }
    }

    pub(super) fn closed(layer: Layer, hours: Option<(i64, i64)>) -> Rejection {
        let evidence = hours.map(|(opens_at, closes_at)| Evidence::Hours { opens_at, closes_at });
        Rejection { evidence, ..layer.rejects(Refusal::Closed) }
    }
}

impl From<OrderFailure> for Rejection {
    fn from(failure: OrderFailure) -> Rejection {
        match failure {
            OrderFailure::Shortage(shortage) => Rejection::sold_out(Layer::Database, Some(shortage)),
            OrderFailure::Fenced(barriers) => Rejection {
                evidence: Some(Evidence::Fence(barriers)),
                ..Layer::Database.rejects(Refusal::unavailable())
            },
            OrderFailure::Locked => Layer::Database.rejects(Refusal::overloaded()),
            OrderFailure::Database(DatabaseError::Contended) => {
                Rejection { has_lost_race: true, ..Layer::Database.rejects(Refusal::overloaded()) }
            }
            OrderFailure::Database(error) if error.is_forbidden_order() => Layer::Database
                .rejects(Refusal::Invalid("a rule in the shop's database forbids this order".to_owned())),
            OrderFailure::Database(error) => Layer::Database.rejects(Refusal::from_logged(error)),
        }
    }
}
