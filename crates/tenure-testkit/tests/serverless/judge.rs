//! The history checker must detect each violation of an invariant, and accept every correct history.
//!
//! This module builds the histories that its submodules check.

mod annotations;
mod cleanup;
mod exclusion;
mod fencing;
mod fifo;
mod killed_workers;
mod late_holders;
mod linearizability;
mod liveness;
mod loss;
mod saved;
mod tokens;
mod wakeups;

use std::time::Duration;

use tenure::Key;
use tenure::engine::{Mode, Moment, Owner, Released};
use tenure_lab::judge::{Event, Expectations, History, Violation, What};

/// Builds a history of one key. Times are in milliseconds.
#[derive(Clone, Default)]
struct Script(Vec<Event>);

fn ms(at: u64) -> Moment {
    Moment::from_nanos(at * 1_000_000)
}

fn owner(id: u128) -> Owner {
    Owner::from_id(id)
}

fn expectations() -> Expectations {
    Expectations {
        fifo: true,
        term: Duration::from_millis(300),
        refresh: Duration::from_millis(100),
        request_limit: Duration::from_secs(1),
        slack: Duration::from_millis(50),
        patience: Duration::from_secs(10),
        woken_in_vain: 0,
    }
}

impl Script {
    fn new() -> Script {
        Script::default()
    }

    fn event(&mut self, client: u32, at: u64, what: What) -> &mut Script {
        let key = Key::new("orders/42").ok();
        self.0.push(Event { at: ms(at), client, key, what });
        self
    }

    fn requests(&mut self, client: u32, id: u128, mode: Mode, at: u64) -> &mut Script {
        self.event(client, at, What::ClaimBegins { owner: owner(id), mode })
    }

    fn queued(&mut self, client: u32, id: u128, sent: u64, at: u64) -> &mut Script {
        self.event(client, at, What::Queued { owner: owner(id), sent: ms(sent) })
    }

    fn woken(&mut self, client: u32, id: u128, at: u64) -> &mut Script {
        self.event(client, at, What::Woken { owner: owner(id) })
    }

    fn granted(&mut self, client: u32, id: u128, at: u64) -> &mut Script {
        self.event(client, at, What::Granted { owner: owner(id) })
    }

    fn leaves(&mut self, client: u32, id: u128, at: u64) -> &mut Script {
        self.event(client, at, What::GiveBegins { owner: owner(id) })
    }

    fn left(&mut self, client: u32, id: u128, sent: u64, at: u64) -> &mut Script {
        self.event(client, at, What::Given { owner: owner(id), sent: ms(sent), answer: Released::Released })
    }

    fn attempt(&mut self, client: u32, id: u64, mode: Mode, at: u64) -> &mut Script {
        self.event(client, at, What::AcquireBegins { attempt: id, mode })
    }

    fn acquired(&mut self, client: u32, id: u64, token: u64, at: u64, until: u64) -> &mut Script {
        let owner = owner(u128::from(id));
        let valid_until = ms(until);
        self.event(client, at, What::Acquired { attempt: id, lease: id, owner, token, valid_until })
    }

    fn stated(&mut self, client: u32, lease: u64, at: u64, until: u64) -> &mut Script {
        self.event(client, at, What::Stated { lease, valid_until: ms(until) })
    }

    fn notified(&mut self, client: u32, lease: u64, at: u64) -> &mut Script {
        self.event(client, at, What::ToldLost { lease })
    }

    fn released(&mut self, client: u32, lease: u64, at: u64) -> &mut Script {
        self.event(client, at, What::ReleaseBegins { lease });
        self.event(client, at, What::ReleaseEnds { lease, answer: Some(Released::Released) })
    }

    /// Adds an exclusive lease that is released well before its validity ends.
    fn lease(&mut self, client: u32, id: u64, token: u64, from: u64, to: u64) -> &mut Script {
        self.attempt(client, id, Mode::Exclusive, from);
        self.acquired(client, id, token, from, to + 1000).released(client, id, to)
    }

    fn wrote(&mut self, client: u32, lease: u64, token: u64, accepted: bool, at: u64) -> &mut Script {
        self.event(client, at, What::Wrote { lease, token, accepted })
    }

    fn history(&self) -> History {
        History::new(self.0.clone())
    }

    fn passes(&self, check: Check) -> bool {
        check(&self.history(), &expectations()).is_ok()
    }

    /// Asserts that the check finds a violation whose text contains `text`.
    #[track_caller]
    fn fails(&self, check: Check, text: &str) {
        let violation = check(&self.history(), &expectations()).unwrap_err();
        assert!(violation.what.contains(text), "{violation:?}");
    }
}

type Check = fn(&History, &Expectations) -> Result<(), Violation>;

/// Client 0 has lease 1 with token 10, valid until 100 ms.
fn held_until_100() -> Script {
    let mut script = Script::new();
    script.attempt(0, 1, Mode::Exclusive, 0).acquired(0, 1, 10, 0, 100);
    script
}

fn permits(take: u32) -> Mode {
    Mode::Permits { take, of: 5 }
}
