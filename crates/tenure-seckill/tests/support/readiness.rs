//! A node that has accepted an order, so that a test can break what the next one needs.

use crate::support::TestDatabase;
use crate::support::served::Served;

pub(crate) fn selling(database: &TestDatabase, cache: &str) -> Served {
    let node = Served::start(&database.url(), cache);
    node.open(20);
    assert_eq!(node.buy_until_decided("ann").0, 201);
    node
}
