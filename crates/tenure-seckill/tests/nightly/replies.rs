//! Lost replies: the server has carried out the request, and the service does not know.

use tenure_lab::proxy::{Proxy, Resp};
use tenure_seckill::cache::RedisCache;
use tenure_seckill::database::{Bought, DatabaseError};
use tenure_seckill::service::Refusal;

use crate::support::replies::{drop_replies_after, open_with_default_timeouts};
use crate::support::{
    TestDatabase, assert_sound, buy, open, redis, tea, until, until_the_cache_agrees, with_cache,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_reply_to_a_batch_is_an_unknown_outcome_for_each_of_its_orders() {
    // On PostgreSQL the statement that carries the buyers commits itself.
    for (database, parameters, last_request) in [
        (TestDatabase::postgres(), "?pgbouncer=false", "buyer-0,buyer-1"),
        (TestDatabase::mariadb(), "", "COMMIT"),
    ] {
        let direct = database.selling(&[("tea", 9)]).await;
        let (proxy, url) = database.proxy();
        let db = open_with_default_timeouts(&format!("{url}{parameters}"), 2).await;
        let batch: Vec<_> = (0..5).map(|buyer| (tea(format!("buyer-{buyer}")), None)).collect();
        proxy.rule(drop_replies_after(last_request));
        for outcome in db.buy_batch(&batch).await {
            assert!(matches!(outcome, Err(DatabaseError::Failed(_))), "{outcome:?}");
        }
        until("the batch has committed", async || database.count("select count(*) from seckill_orders") == 5)
            .await;
        for outcome in direct.buy_batch(&batch).await {
            assert!(matches!(outcome, Ok(Bought::Before(_))), "{outcome:?}");
        }
        assert_sound(&direct, "s", 5, 5).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_reply_from_the_cache_loses_no_units() {
    let server = redis();
    let database = TestDatabase::postgres();
    let proxy = Proxy::start(server.address(), Resp).unwrap();
    let cache = RedisCache::connect(&format!("redis://{}", proxy.address())).await.unwrap();
    let service = open(with_cache(database.connect().await, std::sync::Arc::new(cache)), 3).await;
    buy(&service, "ann").await.unwrap();
    proxy.rule(drop_replies_after("EVALSHA"));
    buy(&service, "bob").await.unwrap();
    until("the cache is reachable again", async || service.cache().unwrap().ping().await.is_ok()).await;
    until_the_cache_agrees(&service).await;
    buy(&service, "eve").await.unwrap();
    assert_eq!(buy(&service, "joe").await, Err(Refusal::SoldOut));
    assert_sound(service.database(), "s", 3, 3).await;
}
