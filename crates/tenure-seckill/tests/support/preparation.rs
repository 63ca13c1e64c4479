//! A sale that a node prepares before it opens.

use tenure_seckill::now_ms;
use tenure_seckill::sale::Sale;
use tenure_seckill::service::{Layers, Service};
use tenure_seckill::turns::{Locks, Turns};

use crate::support::shop::Shop;
use crate::support::{basket, sale};

pub(crate) async fn node_with_locks(shop: &Shop) -> Service {
    let turns = Turns::new(Locks::connect("memory:").await.unwrap());
    Service::new(Layers { turns: Some(turns), ..shop.layers().await })
}

pub(crate) async fn announce(node: &Service, id: &str) {
    node.create(&Sale { opens_at: now_ms() + 1500, ..sale(id) }, &basket(&[("tea", 1)])).await.unwrap();
}
