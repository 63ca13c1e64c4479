//! First come, first served: a buyer who is told to retry keeps the place, and overload is shed before it costs
//! anything.

use crate::support::served::{Served, serve, wait_until};
use crate::support::{TestDatabase, redis, redis_url};

#[test]
fn no_early_buyer_loses_while_the_database_stalls_and_the_queue_is_full() {
    let redis = redis();
    let url = redis_url(&redis);
    for (database, cache) in TestDatabase::all().into_iter().zip(["memory", &url, "memory"]) {
        let arguments = ["--dev", "--patience", "60", "--writers", "1", "--queue", "2", "--lock", &url];
        let node = Served::ready(serve(&database.url(), cache).args(arguments));
        node.open(10);
        let stall = database.stall();
        std::thread::scope(|scope| {
            let node = &node;
            let early: Vec<_> = (0..10)
                .map(|buyer| scope.spawn(move || node.buy_until_decided(&buyer.to_string())))
                .collect();
            wait_until("all units are reserved", || node.get("/sales/s/stock").1["tea"] == 0);
            wait_until("buyers were shed", || node.metric("seckill_stopped_total{layer=\"queue\"}") >= 7);
            for late in 0..20 {
                assert_eq!(node.buy(&format!("late-{late}")).unwrap().1["code"], "sold-out");
            }
            drop(stall);
            for buyer in early {
                assert_eq!(buyer.join().unwrap().0, 201);
            }
        });
    }
}
