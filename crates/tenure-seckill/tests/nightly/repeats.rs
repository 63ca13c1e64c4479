//! A repeated request gets its order on every node, reserves nothing, and keeps its buyer's place.

use std::num::NonZeroU32;
use std::time::Duration;

use futures_util::future::join_all;
use tenure_seckill::admission::{Admission, Rules};
use tenure_seckill::cache::Open;
use tenure_seckill::reconcile;
use tenure_seckill::sale::{Sale, State};
use tenure_seckill::service::{Layers, Refusal, Service};
use tenure_seckill::turns::Turns;
use tokio::time::sleep;

use crate::support::retries::{PROPAGATION, eventual_order, final_answer, is_final};
use crate::support::shop::{Shop, order_and_cancel, with_each_cache, with_redis};
use crate::support::{
    HOUR, LOCALHOST, assert_sound, basket, buy, name, open, purchase, sale, tea, until,
    until_the_cache_agrees,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_payment_leaves_the_reconciler_nothing_to_repair() {
    with_each_cache(async |shop| {
        let node = open(shop.layers().await, 5).await;
        let cancelled = order_and_cancel(&node, &tea("ann")).await;
        let paid = node.pay(&cancelled.number).await.unwrap();
        assert_eq!(node.cache_agrees(&paid.sale).await, Ok(Some(true)), "{shop}");
        assert_eq!(final_answer(&node, &tea("ann")).await, Ok(paid), "{shop}");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeating_the_key_of_a_cancelled_order_reserves_nothing() {
    with_each_cache(async |shop| {
        let node = open(shop.layers().await, 5).await;
        let overloaded = shop.overloaded_node().await;
        let cancelled = order_and_cancel(&node, &tea("eve")).await;
        for (units, expected) in [(1, Ok(cancelled)), (5, Err(Refusal::Reused))] {
            let repeat = purchase("s", "eve", "r", &[("tea", units)]);
            let answer = overloaded.buy(repeat.clone(), LOCALHOST).await;
            assert!(answer == expected || !is_final(&answer), "{shop}: {answer:?}");
            let known = node.cache().unwrap().known(&name("s")).await.unwrap().unwrap();
            assert_eq!(known.available["tea"], 5, "{shop}: a repeat for {units} has reserved units");
            assert_eq!(final_answer(&node, &repeat).await, expected, "{shop}");
        }
        final_answer(&node, &purchase("s", "bob", "r", &[("tea", 5)])).await.unwrap();
        assert_sound(node.database(), "s", 5, 1).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeats_of_an_old_key_do_not_release_the_reservation_of_a_new_one() {
    with_each_cache(async |shop| {
        let node = open(shop.layers().await, 1).await;
        let cancelled = order_and_cancel(&node, &tea("ann")).await;
        let newer = purchase("s", "ann", "newer", &[("tea", 1)]);
        let shed = shop.overloaded_node().await.buy(newer.clone(), LOCALHOST).await;
        assert!(matches!(shed, Err(Refusal::Overloaded(_))), "{shop}: {shed:?}");
        for _ in 0..2 {
            assert_eq!(final_answer(&node, &tea("ann")).await.as_ref(), Ok(&cancelled), "{shop}");
        }
        // A unit that had been released would be on sale by now.
        sleep(PROPAGATION).await;
        assert_eq!(
            final_answer(&node, &tea("bob")).await,
            Err(Refusal::SoldOut),
            "{shop}: the unit is ann's"
        );
        final_answer(&node, &newer).await.unwrap();
        assert_sound(node.database(), "s", 1, 1).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeating_an_order_that_was_paid_late_does_not_deduct_it_again() {
    with_each_cache(async |shop| {
        let node = Service::new(shop.layers().await);
        node.create(&Sale { pay_within_ms: 1, ..sale("s") }, &basket(&[("tea", 2)])).await.unwrap();
        let order = final_answer(&node, &tea("ann")).await.unwrap();
        until("the order has expired", async || {
            node.expire(&order.number).await.unwrap();
            node.database().order(&order.number).await.unwrap().state == State::Expired
        })
        .await;
        until_the_cache_agrees(&node).await;
        sleep(PROPAGATION).await;
        let paid = node.pay(&order.number).await.unwrap();
        assert_eq!(paid.state, State::Paid);

        assert_eq!(final_answer(&node, &tea("ann")).await, Ok(paid), "{shop}");
        let answer = final_answer(&node, &tea("bob")).await;
        assert!(answer.is_ok(), "{shop}: one unit is left: {answer:?}");
        assert_sound(node.database(), "s", 2, 2).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_winner_of_a_returned_unit_gets_the_order_on_a_node_that_remembers_sold_out() {
    with_redis(async |shop| {
        // The default would often run out on a busy machine before the repeat arrives.
        let layers = async || Layers { sold_out_for: Duration::from_secs(2), ..shop.layers().await };
        let first = open(layers().await, 1).await;
        let second = Service::new(layers().await);
        let returned = final_answer(&first, &tea("bob")).await.unwrap();
        for late in 0..2 {
            assert_eq!(final_answer(&second, &tea(late)).await, Err(Refusal::SoldOut), "{shop}");
        }
        first.cancel(&returned.number, &returned.buyer).await.unwrap();
        let order = eventual_order(&first, &tea("ann")).await;
        assert_eq!(final_answer(&second, &tea("ann")).await, Ok(order), "{shop}");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_concurrent_repeat_waits_for_the_flags_against_a_returned_unit_too() {
    with_each_cache(async |shop| {
        let layers = async || Layers { sold_out_for: Duration::from_millis(500), ..shop.layers().await };
        let first = open(layers().await, 1).await;
        let second = Service::new(layers().await);
        let with_flag = Service::new(layers().await);
        let returned = final_answer(&first, &tea("bob")).await.unwrap();
        assert_eq!(final_answer(&with_flag, &tea("late")).await, Err(Refusal::SoldOut), "{shop}");
        first.cancel(&returned.number, &returned.buyer).await.unwrap();
        let ann = tea("ann");
        let order = tokio::select! {
            order = eventual_order(&first, &ann) => order,
            order = eventual_order(&second, &ann) => order,
        };
        assert_eq!(final_answer(&with_flag, &ann).await, Ok(order), "{shop}");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retry_that_exceeds_the_rate_limit_renews_its_reservation() {
    with_each_cache(async |shop| {
        let node = open(shop.layers().await, 1).await;
        let cache = node.cache().unwrap();
        let admission = Admission::new(Rules { per_address: NonZeroU32::new(1), ..Rules::default() });
        let limited = Service::new(Layers { admission, writers: (0, 0), ..shop.layers().await });
        assert!(matches!(buy(&limited, "ann").await, Err(Refusal::Overloaded(_))), "{shop}");
        until("a retry exceeds the limit", async || {
            // This ages the reservation by an hour, so that the test need not wait for it to run out.
            cache.park(&name("s"), &Open::by(&tea("ann")), -HOUR).await.unwrap();
            // Another buyer behind the same address uses up the quota.
            let _ = limited.admission().check(&name("neighbor"), LOCALHOST);
            matches!(buy(&limited, "ann").await, Err(Refusal::TooOften(_)))
        })
        .await;
        until(&format!("the reservation is renewed on {shop}"), async || {
            cache.known(&name("s")).await.unwrap().unwrap().open[0].age_ms < HOUR
        })
        .await;

        reconcile::once(&node, Duration::from_millis(HOUR.unsigned_abs()), true).await.unwrap();
        assert_eq!(final_answer(&node, &tea("bob")).await, Err(Refusal::SoldOut), "{shop}");
        final_answer(&node, &tea("ann")).await.unwrap();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_late_payments_of_one_order_take_its_unit_once() {
    with_each_cache(async |shop| {
        let node = open(shop.layers().await, 10).await;
        for (sold, buyer) in (1..).zip(["cancelled", "overdue"]) {
            let order = final_answer(&node, &tea(buyer)).await.unwrap();
            if buyer == "cancelled" {
                node.cancel(&order.number, &order.buyer).await.unwrap();
            } else {
                shop.database.run("update seckill_orders set pay_until = 0 where buyer = 'overdue'");
            }
            for paid in join_all((0..3).map(|_| node.pay(&order.number))).await {
                assert_eq!(paid.unwrap().state, State::Paid, "{shop}: {buyer}");
            }
            let known = node.cache().unwrap().known(&name("s")).await.unwrap().unwrap();
            assert_eq!(known.available["tea"], 10 - sold, "{shop}: {buyer}");
        }
    })
    .await;
}

#[tokio::test]
async fn a_double_click_shares_the_lock_and_the_write_of_the_first_click() {
    let shop = Shop::in_memory();
    let turns = Some(Turns::new(tenure::connect("memory:").await.unwrap()));
    let node = open(Layers { turns, ..shop.layers().await }, 5).await;
    shop.database.run(
        "create table writes (buyer text);
         create trigger count_writes before insert on seckill_orders begin insert into writes values (new.buyer); end",
    );
    let other_basket = node.buy(purchase("s", "ann", "r", &[("tea", 2)]), LOCALHOST);
    let (first, second, third) = tokio::join!(biased; buy(&node, "ann"), buy(&node, "ann"), other_basket);
    assert_eq!(first.unwrap(), second.unwrap());
    assert_eq!(third, Err(Refusal::Reused));
    assert_eq!(shop.database.count("select count(*) from writes"), 1);
}
