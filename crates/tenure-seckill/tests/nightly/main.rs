//! What `cargo xtask nightly` tries of the flash sale: many buyers while everything around it is killed, and the page in a browser.

use std::process::Stdio;
use std::time::Duration;

use serde_json::Value;
use tenure_testkit::server::Data;

#[path = "../support/mod.rs"]
mod support;

mod operator;

use support::served::{Served, free_port, report, seckill, serve};
use support::{Database, redis};

/// Two nodes sell to many, in parts. One dies at three points in the middle of orders and starts again each time, the cache loses all it
/// knows, the lock's server dies and comes back without its data: all units are sold, none twice, and none is kept for ever.
#[test]
fn many_buyers_while_everything_is_killed() {
    for database in Database::production() {
        // Unoptimised, two cores serve about a thousand requests a second, and refused buyers retry.
        sell_while_everything_is_killed(&database, 1000, 10_000, 200);
    }
}

fn sell_while_everything_is_killed(database: &Database, stock: u32, buyers: u32, rate: u32) {
    let (cache, lock) = (redis(), redis());
    let (db, counts) = (database.hasty_url(), format!("redis://{}", cache.address()));
    let lock_url = format!("redis://{}", lock.address());
    let node = |port, dies_at: Option<&str>| {
        let mut node = serve(&db, &counts);
        node.args(["--dev", "--lock", &lock_url, "--patience", "5"]);
        Served::spawn(node.envs(dies_at.map(|point| ("SECKILL_DIES_AT", point))), port)
    };
    let stays = node(free_port(), None);
    let mut deaths = ["before-commit:2", "after-commit:2"].into_iter();
    let mut dies = node(free_port(), Some("after-cache:5"));
    stays.until_ready();
    // Only now: under load the node may die again before a poll sees it ready.
    dies.until_ready();

    let mut load = seckill(&["load", &stays.url, &dies.url, "--parts", "4", "--give-up", "20", "--keep"]);
    load.args(["--stock", &stock.to_string(), "--buyers", &buyers.to_string(), "--rate", &rate.to_string()]);
    let mut load = load.stdout(Stdio::piped()).spawn().unwrap();
    // All in the middle of selling.
    let sold = || -> u32 {
        database.value("select count(*) from seckill_orders where live is not null").unwrap().parse().unwrap()
    };
    let (mut died, mut troubles) = (0, 0);
    while load.try_wait().unwrap().is_none() {
        if dies.child.try_wait().unwrap().is_some() {
            died += 1;
            dies = node(dies.port, deaths.next());
        }
        match (troubles, sold() * 100 / stock) {
            (0, 30..) => {
                cache.kill();
                cache.restart(Data::Dropped).unwrap();
            }
            (1, 40..) => lock.kill(),
            (2, 60..) => lock.restart(Data::Dropped).unwrap(),
            _ => {
                std::thread::sleep(Duration::from_millis(5));
                continue;
            }
        }
        troubles += 1;
    }
    let end = load.wait_with_output().unwrap();
    let printed = report(&end);
    assert!(end.status.success(), "{printed}");
    assert_eq!((died, troubles), (3, 3), "everything was killed while it sold: {printed}");

    // Units that came back after the last buyer are for sale.
    let sale = database.value("select id from seckill_sales").unwrap();
    for late in 0.. {
        let (status, answer) =
            stays.buy_of(&sale, &[("item-0", 1)], &format!("x-buyer: late-{late}")).unwrap();
        if status != 201 {
            assert_eq!(answer["code"], "sold-out", "{answer}");
            break;
        }
    }
    let audit = stays.get(&format!("/sales/{sale}/audit")).1;
    assert_eq!((&audit["sound"], &audit["findings"]), (&true.into(), &Value::Array(Vec::new())), "{audit}");
    let counted =
        ["units_given", "units_sold", "orders", "units_left"].map(|name| audit[name].as_u64().unwrap());
    assert_eq!(counted, [stock, stock, stock, 0].map(u64::from), "{audit}");
    println!("{printed}");
}
