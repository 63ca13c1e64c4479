//! Lost replies: the server has carried out the request, and the service does not know.

use tenure_seckill::service::Refusal;

use crate::support::replies::{drop_replies_after, open_with_default_timeouts};
use crate::support::{TestDatabase, assert_sound, buy, in_memory, open, until_the_cache_agrees, with_cache};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_request_finds_the_order_whose_commit_reply_was_lost() {
    for database in TestDatabase::production() {
        let (proxy, url) = database.proxy();
        let db = open_with_default_timeouts(&url, 4).await;
        let service = open(with_cache(db, in_memory()), 2).await;
        proxy.rule(drop_replies_after("COMMIT"));
        assert!(matches!(buy(&service, "ann").await, Err(Refusal::Busy(_))), "the outcome is unknown");
        let found = buy(&service, "ann").await.unwrap();
        assert_eq!(buy(&service, "ann").await.unwrap().number, found.number);
        buy(&service, "bob").await.unwrap();
        assert_eq!(buy(&service, "eve").await, Err(Refusal::SoldOut));
        until_the_cache_agrees(&service).await;
        assert_sound(service.database(), "s", 2, 2).await;
    }
}
