//! Tests the database layer without the other layers.

use std::time::Duration;

use futures_util::future::join_all;
use tenure_seckill::books::{Books, BooksError, Bought, Guard, Item};
use tenure_seckill::now_ms;
use tenure_seckill::sale::{Sale, State};
use tokio::time::timeout;

use crate::support::{Database, assert_sound, basket, name, new_order, sale, tea, until, wish};

/// A MariaDB transaction reads from a snapshot, so `Guard::Version` must read the stock outside of it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_unit_is_sold_twice_under_contention() {
    for database in Database::all() {
        for (guard, id) in [(Guard::Decrement, "by-decrement"), (Guard::Version, "by-version")] {
            let books = database.books_with(guard).await;
            let sale = sale(id);
            books.create(&sale, &basket(&[("tea", 5)]), "test").await.unwrap();
            let wishes: Vec<_> =
                (0..40).map(|buyer| wish(id, &format!("b{buyer}"), "r", &[("tea", 1)])).collect();
            let bought = join_all(wishes.iter().map(|wish| books.buy(wish, None))).await;
            let mut sold = 0;
            let mut contended = 0;
            for one in &bought {
                match one {
                    Ok(_) => sold += 1,
                    Err(BooksError::Contended) => contended += 1,
                    Err(error) => assert!(matches!(error, BooksError::SoldOut(_)), "{bought:?}"),
                }
            }
            assert!(sold == 5 || (contended > 0 && sold < 5), "{}: {sold}", database.url());
            assert_sound(&books, id, sold, sold).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_creates_one_order_and_a_buyer_has_one_live_order() {
    for database in Database::all() {
        let books = database.selling(&[("tea", 9), ("cup", 9)]).await;
        assert!(
            !books.create(&sale("s"), &basket(&[("tea", 99)]), "test").await.unwrap(),
            "the sale already exists"
        );
        let first = wish("s", "ann", "r1", &[("tea", 2), ("cup", 1)]);
        let (one, other) = tokio::join!(books.buy(&first, None), books.buy(&first, None));
        let number = |bought: Bought| match bought {
            Bought::New(order) | Bought::Before(order) => order.number,
        };
        let number = (number(one.unwrap()), number(other.unwrap()));
        assert_eq!(number.0, number.1);
        let second = books.buy(&wish("s", "ann", "r2", &[("tea", 1)]), None).await;
        assert!(matches!(&second, Err(BooksError::AlreadyBought(order)) if *order == number.0), "{second:?}");
        assert_sound(&books, "s", 3, 1).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_order_of_several_items_is_atomic() {
    for database in Database::all() {
        let books = database.selling(&[("a", 100), ("b", 100), ("c", 1)]).await;
        let all = |buyer: u32| wish("s", &format!("b{buyer}"), "r", &[("c", 1), ("a", 2), ("b", 1)]);
        let wishes: Vec<_> = (0..12).map(all).collect();
        let bought = join_all(wishes.iter().map(|wish| books.buy(wish, None))).await;
        assert_eq!(bought.iter().filter(|bought| bought.is_ok()).count(), 1, "{bought:?}");
        let truth = books.truth(&name("s")).await.unwrap();
        assert_eq!(truth.available.into_values().collect::<Vec<_>>(), [98, 99, 0]);
        let failed = bought.iter().position(Result::is_err).unwrap();
        let order = books.order_of(&name("s"), &wishes[failed].buyer, &wishes[failed].request).await;
        assert_eq!(order.unwrap(), None, "a failed purchase leaves no order");
        assert_sound(&books, "s", 4, 1).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn units_return_once_and_a_late_payment_retakes_them_or_is_due_a_refund() {
    for database in Database::all() {
        let books = database.selling(&[("tea", 1)]).await;
        let buy = async |buyer: &str, request: &str| {
            new_order(books.buy(&wish("s", buyer, request, &[("tea", 1)]), None).await)
        };
        let order = buy("ann", "r1").await;
        assert!(!books.end(&order, State::Expired).await.unwrap(), "the payment is not overdue yet");
        let ended = tokio::join!(books.end(&order, State::Cancelled), books.end(&order, State::Cancelled));
        assert!(ended.0.unwrap() ^ ended.1.unwrap(), "exactly one cancellation takes effect");
        let other = buy("joe", "r1").await;
        assert_eq!(books.pay(&order.number).await.unwrap().state, State::RefundDue, "the unit was resold");
        assert!(books.end(&other, State::Cancelled).await.unwrap());

        let short_deadline = Sale { pay_within_ms: 1, ..sale("s") };
        assert!(books.change(&books.sale(&name("s")).await.unwrap(), &short_deadline).await.unwrap());
        let late = buy("ann", "r2").await;
        tokio::time::sleep(Duration::from_millis(50)).await;
        assert_eq!(books.overdue(10).await.unwrap(), std::slice::from_ref(&late.number));
        assert_eq!(books.pay(&late.number).await.unwrap().state, State::Paid, "the unit was free");
        assert_eq!(books.pay(&late.number).await.unwrap().state, State::Paid, "a payment is idempotent");
        assert_sound(&books, "s", 1, 1).await;

        assert!(books.restock(&name("s"), &name("tea"), 1, &name("more"), "test").await.unwrap());
        assert!(
            !books.restock(&name("s"), &name("tea"), 1, &name("more"), "test").await.unwrap(),
            "a restock is idempotent"
        );
        let later = buy("bob", "r1").await;
        tokio::time::sleep(Duration::from_millis(50)).await;
        assert!(books.end(&later, State::Expired).await.unwrap());
        buy("eve", "r1").await;
        assert_eq!(books.pay(&later.number).await.unwrap().state, State::RefundDue, "the unit was resold");
        assert_sound(&books, "s", 2, 2).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stale_fencing_token_is_rejected() {
    for database in Database::all() {
        let books = database.selling(&[("tea", 5)]).await;
        let order = new_order(books.buy(&wish("s", "ann", "r1", &[("tea", 1)]), Some(8)).await);
        books.end(&order, State::Cancelled).await.unwrap();
        let stale = books.buy(&wish("s", "ann", "r2", &[("tea", 1)]), Some(7)).await;
        assert!(matches!(stale, Err(BooksError::Stale)), "{stale:?}");
        assert_sound(&books, "s", 0, 0).await;
    }
}

/// The first operation to commit decides the order's state, and the stock matches that state.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn payment_cancellation_and_expiry_race_for_an_order() {
    for database in Database::all() {
        let books = database.books().await;
        let sale = Sale { pay_within_ms: 400, ..sale("s") };
        books.create(&sale, &basket(&[("tea", 24)]), "test").await.unwrap();
        let wishes: Vec<_> = (0..24).map(tea).collect();
        let bought = join_all(wishes.iter().map(|wish| books.buy(wish, None))).await;
        let race = async |bought: Result<Bought, BooksError>| {
            let order = new_order(bought);
            // Some orders are paid just before their deadline, and some just after it.
            let early = u64::try_from(order.pay_until - now_ms()).unwrap_or(0);
            tokio::time::sleep(Duration::from_millis((early + rand::random_range(0..10)).saturating_sub(5)))
                .await;
            let (paid, cancelled, expired) = tokio::join!(
                books.pay(&order.number),
                books.end(&order, State::Cancelled),
                books.end(&order, State::Expired)
            );
            assert!(!(cancelled.unwrap() && expired.unwrap()), "the order's units were returned twice");
            let paid = paid.unwrap();
            let now = books.order(&order.number).await.unwrap();
            assert_eq!(paid.state, now.state, "the state that the payment returned is final");
            assert!(matches!(now.state, State::Paid | State::RefundDue), "{now:?}");
            i64::from(now.state == State::Paid)
        };
        let paid = join_all(bought.into_iter().map(race)).await.into_iter().sum();
        assert_sound(&books, "s", paid, paid).await;
    }
}

/// Buyers that read an outdated version retry a few times; then they get `Contended`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_version_conflict_is_not_reported_as_sold_out() {
    for database in Database::all() {
        let books = database.books_with(Guard::Version).await;
        books.create(&sale("s"), &basket(&[("tea", 100)]), "test").await.unwrap();
        let wishes: Vec<_> = (0..20).map(tea).collect();
        let mut left: Vec<_> = wishes.iter().collect();
        while !left.is_empty() {
            let bought = join_all(left.iter().map(|wish| books.buy(wish, None))).await;
            for one in &bought {
                assert!(matches!(one, Ok(_) | Err(BooksError::Contended)), "{one:?}");
            }
            left =
                left.into_iter().zip(bought).filter(|(_, one)| one.is_err()).map(|(wish, _)| wish).collect();
        }
        assert_sound(&books, "s", 20, 20).await;
    }
}

/// Order, stock and ledger change together or not at all, on a purchase and on a cancellation.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_changes_if_the_ledger_cannot_be_written() {
    for database in Database::production() {
        let books = database.selling(&[("tea", 5)]).await;
        let order = new_order(books.buy(&tea("ann"), None).await);
        database.run("alter table seckill_ledger rename to elsewhere");
        let rejected = books.buy(&tea("bob"), None).await;
        assert!(matches!(rejected, Err(BooksError::Failed(_))), "{rejected:?}");
        let kept = books.end(&order, State::Cancelled).await;
        assert!(matches!(kept, Err(BooksError::Failed(_))), "{kept:?}");
        database.run("alter table elsewhere rename to seckill_ledger");
        assert_sound(&books, "s", 1, 1).await;
    }
}

/// A cancelled future leaves nothing half done, and no open transaction on a pooled connection: on MariaDB its next
/// user would read a stale snapshot.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cancelled_call_does_not_affect_other_calls() {
    for database in Database::all() {
        let books = database.selling(&[("tea", 1000), ("cup", 1000)]).await;
        let wish = |buyer: &str| wish("s", buyer, "r", &[("tea", 2), ("cup", 1)]);
        for round in 0..4 {
            let buy_and_abandon = async |buyer: usize| {
                let cancel_after = Duration::from_micros(rand::random_range(0..[1000, 20_000][buyer % 2]));
                let bought =
                    timeout(cancel_after, books.buy(&wish(&format!("abandoned-{round}-{buyer}")), None))
                        .await;
                if let Ok(Ok(Bought::New(order))) = bought {
                    let _ = timeout(cancel_after, books.end(&order, State::Cancelled)).await;
                }
            };
            join_all((0..48).map(buy_and_abandon)).await;
            let order = new_order(books.buy(&wish(&format!("completed-{round}")), None).await);
            // The concurrent reads use every connection of the pool.
            for seen in join_all((0..48).map(|_| books.order(&order.number))).await {
                assert_eq!(seen.unwrap(), order, "{}, round {round}", database.url());
            }
            if matches!(database, Database::Postgres(_)) {
                let left = "select count(*) from pg_stat_activity where state like 'idle in transaction%'";
                // Cancelled transactions are rolled back in the background.
                until("no transaction is open", async || database.value(left).as_deref() == Some("0")).await;
            }
        }
        assert_eq!(books.audit(&name("s")).await.unwrap(), [], "{}", database.url());
    }
}

/// Each violation is found when the tables are edited by hand.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_audit_finds_each_violated_invariant() {
    for database in Database::production() {
        let books = database.selling(&[("tea", 5)]).await;
        books.buy(&wish("s", "ann", "r", &[("tea", 2)]), None).await.unwrap();
        assert_sound(&books, "s", 2, 1).await;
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
            let findings = books.audit(&name("s")).await.unwrap();
            let invariants: Vec<&str> = findings.iter().map(|finding| finding.invariant).collect();
            assert_eq!(invariants, found, "{corruption}: {findings:?}");
            database.run(repair);
            assert_sound(&books, "s", 2, 1).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_may_start_at_the_same_moment() {
    for database in Database::all() {
        let url = database.url();
        let has_opened = async || match Books::open(&url, Guard::Decrement, 2).await {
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
    let database = Database::sqlite();
    let books = Books::later(&database.url(), Guard::Decrement, 2).unwrap();
    books.ping().await.unwrap();
    assert!(!books.is_ready().await);
    books.prepare().await.unwrap();
    assert!(books.is_ready().await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_figures_match_the_stored_orders() {
    for database in Database::all() {
        let books = database.selling(&[("cup", 1), ("tea", 999)]).await;
        // Another order is made if the last one has already left the counted period.
        let mut sold = 0;
        let figures = loop {
            sold += 1;
            let order = new_order(books.buy(&tea(sold), None).await);
            if sold == 1 {
                assert!(books.end(&order, State::Cancelled).await.unwrap());
            }
            let figures = books.figures().await.unwrap();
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
