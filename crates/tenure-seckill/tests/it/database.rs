//! Tests the database layer without the other layers.

use futures_util::future::join_all;
use tenure_seckill::database::{DatabaseError, Guard};

use crate::support::{TestDatabase, assert_sound, basket, purchase, sale};

/// A MariaDB transaction reads from a snapshot, so `Guard::Version` must read the stock outside of it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_unit_is_sold_twice_under_contention() {
    for database in TestDatabase::all() {
        for (guard, id) in [(Guard::Decrement, "by-decrement"), (Guard::Version, "by-version")] {
            let db = database.connect_with(guard).await;
            let sale = sale(id);
            db.create(&sale, &basket(&[("tea", 5)]), "test").await.unwrap();
            let purchases: Vec<_> =
                (0..40).map(|buyer| purchase(id, &format!("b{buyer}"), "r", &[("tea", 1)])).collect();
            let bought = join_all(purchases.iter().map(|purchase| db.buy(purchase, None))).await;
            let mut sold = 0;
            let mut contended = 0;
            for one in &bought {
                match one {
                    Ok(_) => sold += 1,
                    Err(DatabaseError::Contended) => contended += 1,
                    Err(error) => assert!(matches!(error, DatabaseError::SoldOut(_)), "{bought:?}"),
                }
            }
            assert!(sold == 5 || (contended > 0 && sold < 5), "{}: {sold}", database.url());
            assert_sound(&db, id, sold, sold).await;
        }
    }
}
