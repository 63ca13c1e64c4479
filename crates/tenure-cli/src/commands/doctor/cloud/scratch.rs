//! The records that the checks write. Each is a free lock, so `tenure prune` removes those that doctor may not delete.

use std::time::Duration;

use rand::RngExt;
use serde_json::json;
use tenure::engine::cas::{Reading, Write, cell_name};

pub(super) struct Scratch {
    /// The key, with the URL's prefix.
    key: String,
    pub(super) name: String,
}

impl Scratch {
    /// Chooses a record that does not exist yet.
    pub(super) fn new(prefix: &str) -> Scratch {
        let key = format!("{prefix}tenure-doctor-{:016x}", rand::rng().random::<u64>());
        Scratch { name: cell_name(&key), key }
    }

    /// The same for S3, which cannot be pruned. A listing of locks skips a name with an underscore without reading it.
    pub(super) fn unlisted() -> Scratch {
        let Scratch { key, name } = Scratch::new("");
        Scratch { key, name: format!("{name}_race") }
    }

    /// Returns a write on the condition that the record is still as it was read.
    pub(super) fn write_over(&self, reading: &Reading) -> Write {
        let expected = reading.cell.as_ref().map(|cell| cell.version.clone());
        Write::new(self.name.clone(), expected, self.body(reading.time))
    }

    /// Each body is different, because a version may be its hash.
    fn body(&self, store_time: Duration) -> String {
        let id = format!("{:032x}", rand::rng().random::<u128>());
        let now = u64::try_from(store_time.as_micros()).unwrap_or_default();
        let body = json!({
            "format": 1, "key": self.key, "born": id, "seq": 1, "write": id, "written_at": now, "last": now,
            "holders": [], "waiters": [], "record": null,
        });
        body.to_string()
    }
}
