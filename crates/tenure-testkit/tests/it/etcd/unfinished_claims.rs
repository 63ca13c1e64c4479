//! An acquire request that has written its entry, but needs a second request to learn its position.

use std::time::Duration;

use tenure::Key;
use tenure::engine::{AcquireRequest, Mode, Owner};
use tenure_lab::patience::{HANG, until};
use tenure_lab::proxy::{Direction, Opaque, Proxy, Verdict};

use super::two_clients;
use crate::support::etcd::*;
use crate::support::*;

/// As many entries as an acquire request reads.
const OLDER_ENTRIES: usize = 12;
const TTL: Duration = Duration::from_secs(4);

fn acquire_request(key: &str, owner: u128) -> AcquireRequest {
    let key = Key::new(key).unwrap();
    let owner = Owner::from_id(owner);
    AcquireRequest::new(key, owner, Mode::Exclusive, TTL).with_join(true)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_acquire_that_times_out_after_writing_its_entry_says_so_and_the_entry_expires() {
    let Some((server, others, _)) = two_clients().await else { return };
    let mut older = Vec::new();
    for number in 0..OLDER_ENTRIES {
        // With its own value, each reader has its own entry.
        older.push(others.rw_lock("readers").read_lock().value(number.to_string()).acquire().await.unwrap());
        older.push(acquire(&others, &format!("orders/{number}"), LONG).await);
    }
    let proxy = Proxy::start(server.address(), Opaque).unwrap();
    let client = connect(format!("etcd://{}?timeout=4s", proxy.address())).await;
    // This lock keeps the etcd lease alive that all entries with its TTL share.
    let _other = acquire(&client, "other", TTL).await;
    // One round trip fits in the timeout, but two do not. The first connection carries the acquire requests.
    proxy.rule(|message| match (message.connection, message.direction) {
        (0, Direction::Reply) => Verdict::Delay(Duration::from_millis(2200)),
        _ => Verdict::Pass,
    });
    let queued = async |key: &'static str, owner| {
        settle().await;
        let answer = client.engine().acquire(&acquire_request(key, owner)).await;
        let has_entry = leases(&server, key).len() > OLDER_ENTRIES;
        assert!(
            answer.as_ref().err().is_none_or(|error| error.may_have_taken_effect() || !has_entry),
            "{answer:?}"
        );
    };
    let ahead = acquire_request("ahead", 1);
    let _ = tokio::join!(client.engine().acquire(&ahead), queued("readers", 2), queued("orders", 3));
    proxy.clear_rule();
    for key in ["readers", "orders"] {
        until("the entry expires", HANG, async || leases(&server, key).len() == OLDER_ENTRIES).await;
    }
}
