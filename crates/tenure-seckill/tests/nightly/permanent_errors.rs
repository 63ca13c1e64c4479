//! An error that cannot heal must not be answered with "retry", because each retry would keep the units reserved.

use tenure_seckill::sale::State;
use tenure_seckill::service::Layers;
use tenure_seckill::turns::Turns;

use crate::support::retries::final_answer;
use crate::support::shop::with_redis;
use crate::support::{assert_sound, new_order, open, purchase, tea};

/// A lock store that restarts empty issues lower fencing tokens than the database has stored.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_returning_buyer_gets_an_order_after_the_lock_store_has_lost_its_data() {
    with_redis(async |shop| {
        let turns = Some(Turns::new(tenure::connect("memory:").await.unwrap()));
        let node = open(Layers { turns, ..shop.layers().await }, 1).await;
        let db = node.database();
        let earlier =
            new_order(db.buy(&purchase("s", "ann", "earlier", &[("tea", 1)]), Some(i64::MAX / 2)).await);
        assert!(db.end(&earlier, State::Cancelled).await.unwrap());

        let order = final_answer(&node, &tea("ann")).await;
        assert_eq!(order.map(|order| order.state), Ok(State::Reserved), "{shop}");
        assert_sound(db, "s", 1, 1).await;
    })
    .await;
}
