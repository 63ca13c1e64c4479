//! Lost replies: the server has carried out the request, and the service does not know.

use tenure_seckill::books::{Books, Guard};
use tenure_seckill::cache::RedisCache;
use tenure_seckill::service::Refusal;
use tenure_testkit::proxy::{Direction, Message, Proxy, Resp, Verdict};
use tenure_testkit::server::RedisServer;

use crate::support::{
    Database, HERE, assert_sound, basket, buy, in_memory, sale, service, tea, until, until_the_cache_agrees,
};

/// Swallows all replies on the first connection whose request contains `text`.
fn swallow(text: &'static str) -> impl FnMut(&Message<'_>) -> Verdict + Send + 'static {
    let mut deaf = None;
    move |message| match message.direction {
        Direction::Request => {
            if deaf.is_none() && message.holds(text) {
                deaf = Some(message.connection);
            }
            Verdict::Pass
        }
        Direction::Reply if deaf == Some(message.connection) => Verdict::Mute,
        Direction::Reply => Verdict::Pass,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn f10_an_order_of_which_nobody_heard_is_found_by_the_same_request() {
    for database in Database::production() {
        let (proxy, url) = database.proxy();
        let service = service(Books::open(&url, Guard::Decrement, 4).await.unwrap(), in_memory(), None);
        service.create(&sale("s"), &basket(&[("tea", 2)])).await.unwrap();
        proxy.rule(swallow("COMMIT"));
        let buy = |buyer: &str| service.buy(tea(buyer), HERE);
        assert!(matches!(buy("ann").await, Err(Refusal::Busy(_))), "it cannot know");
        let found = buy("ann").await.unwrap();
        assert_eq!(buy("ann").await.unwrap().number, found.number);
        buy("bob").await.unwrap();
        assert_eq!(buy("eve").await, Err(Refusal::SoldOut));
        until_the_cache_agrees(&service).await;
        assert_sound(service.books(), "s", 2, 2).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn f10_units_that_the_cache_took_without_a_word_are_not_lost() {
    let (server, database) = (RedisServer::start(Default::default()).unwrap(), Database::postgres());
    let proxy = Proxy::start(server.address(), Resp).unwrap();
    let cache = RedisCache::connect(&format!("redis://{}", proxy.address())).await.unwrap();
    let service = service(database.books(Guard::Decrement).await, std::sync::Arc::new(cache), None);
    service.create(&sale("s"), &basket(&[("tea", 3)])).await.unwrap();
    let buy = |buyer: &str| service.buy(tea(buyer), HERE);
    buy("ann").await.unwrap();
    proxy.rule(swallow("EVALSHA"));
    buy("bob").await.unwrap();
    until("the cache is asked again", async || service.cache().unwrap().ping().await.is_ok()).await;
    until_the_cache_agrees(&service).await;
    buy("eve").await.unwrap();
    assert_eq!(buy("joe").await, Err(Refusal::SoldOut));
    assert_sound(service.books(), "s", 3, 3).await;
}
