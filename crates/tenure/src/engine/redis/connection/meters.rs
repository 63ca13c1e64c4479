//! The metrics of a connection.

use metrics::{Counter, Histogram, counter, histogram};

use crate::engine::redis::ENGINE;

/// The metrics of one connection. They are created during `connect`, with the recorder that is installed at that time.
pub(super) struct Meters {
    pub(super) batches: Counter,
    pub(super) batch_size: Histogram,
    pub(super) roundtrip: Histogram,
}

impl Default for Meters {
    fn default() -> Meters {
        Meters {
            batches: counter!("tenure_flights_total", "engine" => ENGINE),
            batch_size: histogram!("tenure_flight_size", "engine" => ENGINE),
            roundtrip: histogram!("tenure_engine_roundtrip_seconds", "engine" => ENGINE),
        }
    }
}
