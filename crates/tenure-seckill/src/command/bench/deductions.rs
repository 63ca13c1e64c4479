//! Deductions per second in Redis: through the library, and by hand with one script call for each.

use std::time::Duration;

use tenure_seckill::cache::{Cache, RedisCache, Taken};
use tenure_seckill::database::Inventory;
use tenure_seckill::now_ms;
use tenure_seckill::sale::{Basket, Line, Purchase, Sale};

use super::node::ITEM;
use super::traffic::{closed_loop, median};
use super::{ROUNDS, Stores};
use crate::Result;

const DURATION: Duration = Duration::from_secs(2);
const LIBRARY_TASKS: usize = 256;
/// The baseline has as many requests in flight as the library.
const PIPELINES: usize = 4;
const CALLS_PER_PIPELINE: u32 = 64;

pub(super) struct Deductions {
    pub(super) library_per_second: f64,
    pub(super) by_hand_per_second: f64,
}

pub(super) async fn measure(stores: &Stores) -> Result<Deductions> {
    let mut library = Vec::new();
    let mut by_hand = Vec::new();
    for _ in 0..ROUNDS {
        library.push(through_library(&stores.cache, load_sale(stores).await?).await?);
        stores.remove_sales().await?;
        by_hand.push(through_pipelines(&stores.cache_url, load_sale(stores).await?).await?);
        stores.remove_sales().await?;
    }
    Ok(Deductions { library_per_second: median(library), by_hand_per_second: median(by_hand) })
}

async fn load_sale(stores: &Stores) -> Result<Sale> {
    let id = stores.new_sale_id().parse()?;
    let sale =
        Sale { id, opens_at: 0, closes_at: now_ms() + 3_600_000, most_per_order: 1, pay_within_ms: 1000 };
    let inventory =
        Inventory { available: [(ITEM.to_owned(), 1_000_000_000)].into(), ..Inventory::default() };
    stores.cache.load(&sale, &inventory, None).await?;
    Ok(sale)
}

async fn through_library(cache: &RedisCache, sale: Sale) -> Result<f64> {
    let basket = Basket::try_from(vec![Line { item: ITEM.parse()?, quantity: 1 }])?;
    let cache = cache.clone();
    closed_loop(LIBRARY_TASKS, DURATION, move |buyer| {
        let cache = cache.clone();
        let sale = sale.id.clone();
        let basket = basket.clone();
        async move {
            let purchase =
                Purchase { sale, buyer: format!("b{buyer}").try_into()?, request: "r".parse()?, basket };
            Ok(cache.take(&purchase).await? == Taken::Held)
        }
    })
    .await
}

async fn through_pipelines(url: &str, sale: Sale) -> Result<f64> {
    let (script, keys) = RedisCache::script(&sale.id);
    let mut connection = RedisCache::client(url)?.get_multiplexed_async_connection().await?;
    let digest: String = redis::cmd("SCRIPT").arg("LOAD").arg(script).query_async(&mut connection).await?;
    let pipelines = closed_loop(PIPELINES, DURATION, move |batch| {
        let mut pipeline = redis::pipe();
        for call in 0..CALLS_PER_PIPELINE {
            let buyer = format!("b{}", batch * CALLS_PER_PIPELINE + call);
            pipeline
                .cmd("EVALSHA")
                .arg(&digest)
                .arg(keys.len())
                .arg(&keys)
                .arg(buyer)
                .arg("r")
                .arg(ITEM)
                .arg(1);
        }
        let mut connection = connection.clone();
        async move {
            let replies: Vec<String> = pipeline.query_async(&mut connection).await?;
            Ok(replies.iter().all(|reply| reply == "held"))
        }
    });
    Ok(pipelines.await? * f64::from(CALLS_PER_PIPELINE))
}
