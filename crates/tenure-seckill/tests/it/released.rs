//! Code that was written against commit 7c6409b still compiles, and does not oversell.

#![allow(deprecated, reason = "this module tests the old names")]

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use tenure_seckill::admission::Rules;
use tenure_seckill::books::Truth;
use tenure_seckill::cache::{self, CacheError, Known, Open, RedisCache, Taken};
use tenure_seckill::sale::{Line, Name, Sale, Terms, Wish};
use tenure_seckill::service::Refusal;

use crate::support::{
    Database, assert_sound, basket, buy, in_memory, name, open, sale, until_the_cache_agrees, with_cache,
};

type Cached<T> = Result<T, CacheError>;

/// A user's cache, with the methods that the trait had then.
struct Old(Arc<dyn cache::Cache>);

#[async_trait]
impl cache::Cache for Old {
    async fn take(&self, wish: &Wish) -> Cached<Taken> {
        self.0.take(wish).await
    }

    async fn settle(&self, sale: &Name, open: &Open) -> Cached<()> {
        self.0.settle(sale, open).await
    }

    async fn undo(&self, sale: &Name, open: &Open) -> Cached<bool> {
        self.0.undo(sale, open).await
    }

    async fn filled(&self, sale: &Name) -> Cached<Option<i64>> {
        self.0.filled(sale).await
    }

    async fn add(&self, sale: &Name, lines: &[Line], buyer: Option<&Name>, filled: i64) -> Cached<()> {
        self.0.add(sale, lines, buyer, filled).await
    }

    async fn known(&self, sale: &Name) -> Cached<Option<Known>> {
        let Some(Known { changes, available, buyers, open }) = self.0.known(sale).await? else {
            return Ok(None);
        };
        Ok(Some(Known { changes, available, buyers, open }))
    }

    async fn buyers(&self, sale: &Name) -> Cached<BTreeMap<String, String>> {
        self.0.buyers(sale).await
    }

    async fn load(&self, sale: &Sale, truth: &Truth, changes: Option<i64>) -> Cached<bool> {
        self.0.load(sale, truth, changes).await
    }

    async fn ping(&self) -> Cached<()> {
        self.0.ping().await
    }
}

#[test]
fn the_names_of_7c6409b_keep_their_types() {
    let _ = Rules { denied: [name("eve")].into(), per_buyer: None, per_address: None };
    // The method must resolve without the trait in scope.
    let _ = RedisCache::forget;
    let checked: Result<(), &'static str> = Sale { opens_at: 1, pay_within_ms: 1, ..sale("s") }.check();
    assert_eq!(checked, Ok(()));
    assert!(Sale { closes_at: 0, ..sale("s") }.check().is_err());
    assert!(Sale { most_per_order: 0, ..sale("s") }.check().is_err());
}

#[tokio::test]
async fn a_cache_of_7c6409b_supports_the_operations_that_were_added_later() {
    let database = Database::sqlite();
    let id = name("s");
    let tea = name("tea");
    let service = open(with_cache(database.books().await, Arc::new(Old(in_memory()))), 1).await;
    // `parse` must be able to infer its type from the parameter.
    service.restock(&id, &tea, "2".parse().unwrap(), &name("more")).await.unwrap();
    let first = buy(&service, "ann").await.unwrap();

    service.close(&id).await.unwrap();
    assert_eq!(buy(&service, "bob").await, Err(Refusal::Closed));
    service.change(&id, &Terms { closes_at: Some(sale("s").closes_at), ..Terms::default() }).await.unwrap();
    let second = buy(&service, "bob").await.unwrap();

    service.adjust(&id, &tea, -1, &name("back")).await.unwrap();
    assert_eq!(service.cache_agrees(&id).await, Ok(Some(false)), "the cache still counts that unit");
    assert_eq!(buy(&service, "eve").await, Err(Refusal::SoldOut));
    until_the_cache_agrees(&service).await;
    assert_sound(service.books(), "s", 2, 2).await;

    for order in [first, second] {
        service.cancel(&order.number, &order.buyer).await.unwrap();
    }
    service.close(&id).await.unwrap();
    service.remove(&id).await.unwrap();
    service.create(&sale("s"), &basket(&[("tea", 1)])).await.unwrap();
    buy(&service, "ann").await.expect("the hours of the removed sale do not count");
    assert_eq!(buy(&service, "bob").await, Err(Refusal::SoldOut));
    assert_sound(service.books(), "s", 1, 1).await;
}
