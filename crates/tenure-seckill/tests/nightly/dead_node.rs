//! A node loses its network inside a transaction, and its sockets stay open, as after a power loss.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use tenure_lab::patience::{HANG, check_bound, until};
use tenure_lab::proxy::Kind;
use tenure_seckill::database::Guard;
use tenure_seckill::service::Service;

use crate::support::retries::open_database;
use crate::support::{TestDatabase, buy, layers, name, new_order, tea};

/// The 10 s by which a dead node may delay an item, plus the timeout of the order that is waiting then.
const LONGEST_DELAY: Duration = Duration::from_secs(13);

#[derive(Clone, Copy, Debug)]
enum LastWrite {
    Order,
    Cancellation,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_dies_before_the_commit_of_an_order_does_not_stop_the_item() {
    join_all(TestDatabase::production().map(|database| sell_after_death(database, LastWrite::Order))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_dies_before_the_commit_of_a_cancellation_does_not_stop_the_item() {
    join_all(TestDatabase::production().map(|database| sell_after_death(database, LastWrite::Cancellation)))
        .await;
}

async fn sell_after_death(database: TestDatabase, last_write: LastWrite) {
    let db = database.selling(&[("tea", 5)]).await;
    let order = new_order(db.buy(&tea("ann"), None).await);
    let survivor = Service::new(layers(open_database(&database.plain_url(), Guard::Decrement, 4).await));
    // The node takes the proxy for a pooler, so on PostgreSQL too its orders end with a separate commit.
    let (proxy, url) = database.proxy();
    let dying = Service::new(layers(open_database(&url, Guard::Decrement, 4).await));

    // The commit is never delivered, and the closing of its connection waits behind it.
    let mut writer = None;
    let trap = proxy.trap(move |kind, message| {
        if kind == Kind::Request && message.holds("seckill_ledger") {
            writer = Some(message.connection);
        }
        kind == Kind::Request && writer == Some(message.connection) && message.holds("commit")
    });
    let write = async || match last_write {
        LastWrite::Order => buy(&dying, "eve").await,
        LastWrite::Cancellation => dying.cancel(&order.number, &order.buyer).await,
    };
    // A write that is one statement has no commit to lose, and succeeds.
    crate::support::until("the node has written", async || trap.first().is_some() || write().await.is_ok())
        .await;
    proxy.refuse(true);
    proxy.half_open();

    let what = format!("the other node sells on {} after a lost {last_write:?}", database.product());
    let begun = Instant::now();
    until(&what, HANG, async || buy(&survivor, "bob").await.is_ok()).await;
    check_bound(begun.elapsed(), LONGEST_DELAY);
    assert_eq!(db.audit(&name("s")).await.unwrap(), []);
}
