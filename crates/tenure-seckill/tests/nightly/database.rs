//! Tests the database layer without the other layers.

use std::time::Duration;

use futures_util::future::join_all;
use tenure_seckill::database::{Bought, Database, DatabaseError, Guard, Item};
use tenure_seckill::now_ms;
use tenure_seckill::sale::{Sale, State};
use tokio::time::timeout;

use crate::support::{TestDatabase, assert_sound, basket, name, new_order, purchase, sale, tea, until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_creates_one_order_and_a_buyer_has_one_live_order() {
    for database in TestDatabase::all() {
        let db = database.selling(&[("tea", 9), ("cup", 9)]).await;
        assert!(
            !db.create(&sale("s"), &basket(&[("tea", 99)]), "test").await.unwrap(),
            "the sale already exists"
        );
        let first = purchase("s", "ann", "r1", &[("tea", 2), ("cup", 1)]);
        let (one, other) = tokio::join!(db.buy(&first, None), db.buy(&first, None));
        let number = |bought: Bought| match bought {
            Bought::New(order) | Bought::Before(order) => order.number,
        };
        let number = (number(one.unwrap()), number(other.unwrap()));
        assert_eq!(number.0, number.1);
        let second = db.buy(&purchase("s", "ann", "r2", &[("tea", 1)]), None).await;
        assert!(
            matches!(&second, Err(DatabaseError::AlreadyBought(order)) if *order == number.0),
            "{second:?}"
        );
        assert_sound(&db, "s", 3, 1).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_order_of_several_items_is_atomic() {
    for database in TestDatabase::all() {
        let db = database.selling(&[("a", 100), ("b", 100), ("c", 1)]).await;
        let all = |buyer: u32| purchase("s", &format!("b{buyer}"), "r", &[("c", 1), ("a", 2), ("b", 1)]);
        let purchases: Vec<_> = (0..12).map(all).collect();
        let bought = join_all(purchases.iter().map(|purchase| db.buy(purchase, None))).await;
        assert_eq!(bought.iter().filter(|bought| bought.is_ok()).count(), 1, "{bought:?}");
        let inventory = db.inventory(&name("s")).await.unwrap();
        assert_eq!(inventory.available.into_values().collect::<Vec<_>>(), [98, 99, 0]);
        let failed = bought.iter().position(Result::is_err).unwrap();
        let order = db.order_of(&name("s"), &purchases[failed].buyer, &purchases[failed].request).await;
        assert_eq!(order.unwrap(), None, "a failed purchase leaves no order");
        assert_sound(&db, "s", 4, 1).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn units_return_once_and_a_late_payment_retakes_them_or_is_due_a_refund() {
    for database in TestDatabase::all() {
        let db = database.selling(&[("tea", 1)]).await;
        let buy = async |buyer: &str, request: &str| {
            new_order(db.buy(&purchase("s", buyer, request, &[("tea", 1)]), None).await)
        };
        let order = buy("ann", "r1").await;
        assert!(!db.end(&order, State::Expired).await.unwrap(), "the payment is not overdue yet");
        let ended = tokio::join!(db.end(&order, State::Cancelled), db.end(&order, State::Cancelled));
        assert!(ended.0.unwrap() ^ ended.1.unwrap(), "exactly one cancellation takes effect");
        let other = buy("joe", "r1").await;
        assert_eq!(db.pay(&order.number).await.unwrap().state, State::RefundDue, "the unit was resold");
        assert!(db.end(&other, State::Cancelled).await.unwrap());

        let short_deadline = Sale { pay_within_ms: 1, ..sale("s") };
        assert!(db.change(&db.sale(&name("s")).await.unwrap(), &short_deadline).await.unwrap());
        let late = buy("ann", "r2").await;
        tokio::time::sleep(Duration::from_millis(50)).await;
        assert_eq!(db.overdue(10).await.unwrap(), std::slice::from_ref(&late.number));
        assert_eq!(db.pay(&late.number).await.unwrap().state, State::Paid, "the unit was free");
        assert_eq!(db.pay(&late.number).await.unwrap().state, State::Paid, "a payment is idempotent");
        assert_sound(&db, "s", 1, 1).await;

        assert!(db.restock(&name("s"), &name("tea"), 1, &name("more"), "test").await.unwrap());
        assert!(
            !db.restock(&name("s"), &name("tea"), 1, &name("more"), "test").await.unwrap(),
            "a restock is idempotent"
        );
        let later = buy("bob", "r1").await;
        tokio::time::sleep(Duration::from_millis(50)).await;
        assert!(db.end(&later, State::Expired).await.unwrap());
        buy("eve", "r1").await;
        assert_eq!(db.pay(&later.number).await.unwrap().state, State::RefundDue, "the unit was resold");
        assert_sound(&db, "s", 2, 2).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stale_fencing_token_is_rejected() {
    for database in TestDatabase::all() {
        let db = database.selling(&[("tea", 5)]).await;
        let order = new_order(db.buy(&purchase("s", "ann", "r1", &[("tea", 1)]), Some(8)).await);
        db.end(&order, State::Cancelled).await.unwrap();
        let stale = db.buy(&purchase("s", "ann", "r2", &[("tea", 1)]), Some(7)).await;
        assert!(matches!(stale, Err(DatabaseError::Stale)), "{stale:?}");
        assert_sound(&db, "s", 0, 0).await;
    }
}

/// The first operation to commit decides the order's state, and the stock matches that state.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn payment_cancellation_and_expiry_race_for_an_order() {
    for database in TestDatabase::all() {
        let db = database.connect().await;
        let sale = Sale { pay_within_ms: 400, ..sale("s") };
        db.create(&sale, &basket(&[("tea", 24)]), "test").await.unwrap();
        let purchases: Vec<_> = (0..24).map(tea).collect();
        let bought = join_all(purchases.iter().map(|purchase| db.buy(purchase, None))).await;
        let race = async |bought: Result<Bought, DatabaseError>| {
            let order = new_order(bought);
            // Some orders are paid just before their deadline, and some just after it.
            let early = u64::try_from(order.pay_until - now_ms()).unwrap_or(0);
            tokio::time::sleep(Duration::from_millis((early + rand::random_range(0..10)).saturating_sub(5)))
                .await;
            let (paid, cancelled, expired) = tokio::join!(
                db.pay(&order.number),
                db.end(&order, State::Cancelled),
                db.end(&order, State::Expired)
            );
            assert!(!(cancelled.unwrap() && expired.unwrap()), "the order's units were returned twice");
            let paid = paid.unwrap();
            let now = db.order(&order.number).await.unwrap();
            assert_eq!(paid.state, now.state, "the state that the payment returned is final");
            assert!(matches!(now.state, State::Paid | State::RefundDue), "{now:?}");
            i64::from(now.state == State::Paid)
        };
        let paid = join_all(bought.into_iter().map(race)).await.into_iter().sum();
        assert_sound(&db, "s", paid, paid).await;
    }
}

/// Buyers that read an outdated version retry a few times; then they get `Contended`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_version_conflict_is_not_reported_as_sold_out() {
    for database in TestDatabase::all() {
        let db = database.connect_with(Guard::Version).await;
        db.create(&sale("s"), &basket(&[("tea", 100)]), "test").await.unwrap();
        let purchases: Vec<_> = (0..20).map(tea).collect();
        let mut left: Vec<_> = purchases.iter().collect();
        while !left.is_empty() {
            let bought = join_all(left.iter().map(|purchase| db.buy(purchase, None))).await;
            for one in &bought {
                assert!(matches!(one, Ok(_) | Err(DatabaseError::Contended)), "{one:?}");
            }
            left = left
                .into_iter()
                .zip(bought)
                .filter(|(_, one)| one.is_err())
                .map(|(purchase, _)| purchase)
                .collect();
        }
        assert_sound(&db, "s", 20, 20).await;
    }
}

/// Order, stock and ledger change together or not at all, on a purchase and on a cancellation.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_changes_if_the_ledger_cannot_be_written() {
    for database in TestDatabase::production() {
        let db = database.selling(&[("tea", 5)]).await;
        let order = new_order(db.buy(&tea("ann"), None).await);
        database.run("alter table seckill_ledger rename to elsewhere");
        let rejected = db.buy(&tea("bob"), None).await;
        assert!(matches!(rejected, Err(DatabaseError::Failed(_))), "{rejected:?}");
        let kept = db.end(&order, State::Cancelled).await;
        assert!(matches!(kept, Err(DatabaseError::Failed(_))), "{kept:?}");
        database.run("alter table elsewhere rename to seckill_ledger");
        assert_sound(&db, "s", 1, 1).await;
    }
}

/// A cancelled future leaves nothing half done, and no open transaction on a pooled connection: on MariaDB its next
/// user would read a stale snapshot.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cancelled_call_does_not_affect_other_calls() {
    for database in TestDatabase::all() {
        let db = database.selling(&[("tea", 1000), ("cup", 1000)]).await;
        let purchase = |buyer: &str| purchase("s", buyer, "r", &[("tea", 2), ("cup", 1)]);
        for round in 0..4 {
            let buy_and_abandon = async |buyer: usize| {
                let cancel_after = Duration::from_micros(rand::random_range(0..[1000, 20_000][buyer % 2]));
                let bought =
                    timeout(cancel_after, db.buy(&purchase(&format!("abandoned-{round}-{buyer}")), None))
                        .await;
                if let Ok(Ok(Bought::New(order))) = bought {
                    let _ = timeout(cancel_after, db.end(&order, State::Cancelled)).await;
                }
            };
            join_all((0..48).map(buy_and_abandon)).await;
            let order = new_order(db.buy(&purchase(&format!("completed-{round}")), None).await);
            // The concurrent reads use every connection of the pool.
            for seen in join_all((0..48).map(|_| db.order(&order.number))).await {
                assert_eq!(seen.unwrap(), order, "{}, round {round}", database.url());
            }
            if matches!(database, TestDatabase::Postgres(_)) {
                let left = "select count(*) from pg_stat_activity where state like 'idle in transaction%'";
                // Cancelled transactions are rolled back in the background.
                until("no transaction is open", async || database.value(left).as_deref() == Some("0")).await;
            }
        }
        assert_eq!(db.audit(&name("s")).await.unwrap(), [], "{}", database.url());
    }
}

/// Each violation is found when the tables are edited by hand.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_audit_finds_each_violated_invariant() {
    for database in TestDatabase::production() {
        let db = database.selling(&[("tea", 5)]).await;
        db.buy(&purchase("s", "ann", "r", &[("tea", 2)]), None).await.unwrap();
        assert_sound(&db, "s", 2, 1).await;
        for (corruption, repair, found) in [
            (
                "update seckill_stock set available = available + 1",
                "update seckill_stock set available = available - 1",
                &["stock", "stock"][..],
            ),
            (
                "update seckill_orders set state = 'cancelled'",
                "update seckill_orders set state = 'reserved'",
                &["orders"],
            ),
            (
                "update seckill_orders set state = 'cancelled', live = null",
                "update seckill_orders set state = 'reserved', live = buyer",
                &["pairing", "stock"],
            ),
            (
                "update seckill_ledger set number = 'x' where kind = 'DEDUCT'",
                "update seckill_ledger set number = request where kind = 'DEDUCT'",
                &["pairing", "pairing", "ledger"],
            ),
        ] {
            database.run(corruption);
            let findings = db.audit(&name("s")).await.unwrap();
            let invariants: Vec<&str> = findings.iter().map(|finding| finding.invariant).collect();
            assert_eq!(invariants, found, "{corruption}: {findings:?}");
            database.run(repair);
            assert_sound(&db, "s", 2, 1).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_may_start_at_the_same_moment() {
    for database in TestDatabase::all() {
        let url = database.url();
        let has_opened = async || match Database::open(&url, Guard::Decrement, 2).await {
            Ok(_) => true,
            // A node waits only briefly for another node's change of a table, and then tries again.
            Err(error) if error.is_lock_timeout() => false,
            Err(error) => panic!("{url}: {error}"),
        };
        join_all((0..6).map(|_| until("the database is open", has_opened))).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_database_that_answers_is_not_ready_before_it_has_its_tables() {
    let database = TestDatabase::sqlite();
    let db = Database::later(&database.url(), Guard::Decrement, 2).unwrap();
    db.ping().await.unwrap();
    assert!(!db.is_ready().await);
    db.prepare().await.unwrap();
    assert!(db.is_ready().await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_figures_match_the_stored_orders() {
    for database in TestDatabase::all() {
        let db = database.selling(&[("cup", 1), ("tea", 999)]).await;
        // Another order is made if the last one has already left the counted period.
        let mut sold = 0;
        let figures = loop {
            sold += 1;
            let order = new_order(db.buy(&tea(sold), None).await);
            if sold == 1 {
                assert!(db.end(&order, State::Cancelled).await.unwrap());
            }
            let figures = db.figures().await.unwrap();
            if sold > 1 && figures[0].orders_per_second > 0.0 {
                break figures;
            }
            assert!(sold < 100, "orders are not counted");
        };
        let item = |item: &str, left, sold| Item { item: name(item), left, sold };
        assert_eq!(figures[0].items, [item("cup", 1, 0), item("tea", 1000 - sold, sold - 1)]);
        assert_eq!((figures.len(), figures[0].sale.id.as_str()), (1, "s"));
    }
}
