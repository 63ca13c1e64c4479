//! The manual's query lists every change of the stock, with the kinds that the manual explains.

use serde_json::json;
use sqlx::any::AnyRow;
use sqlx::{AnyConnection, Connection, Row};

use crate::support::TestDatabase;
use crate::support::served::{FAR_FUTURE, Served, new_sale};

const MANUAL: &str = include_str!("../../docs/operations.md");

fn change_the_stock_in_every_way(node: &Served) {
    let send = |method: &str, path: &str, headers: &[&str], body: &str| {
        let (status, answer) = node.send(method, path, headers, body);
        assert!(status < 300, "{answer}");
    };
    send("POST", "/sales", &[], &new_sale("tea", (0, FAR_FUTURE), &[("oolong", 5)]).to_string());
    let removal = json!({ "item": "oolong", "quantity": -2 }).to_string();
    send("POST", "/sales/tea/stock", &["idempotency-key: damaged"], &removal);
    let order_of = |buyer: &str| {
        let order = node.buy_of("tea", &[("oolong", 1)], &format!("x-buyer: {buyer}")).unwrap().1;
        format!("/orders/{}", order["number"].as_str().unwrap())
    };
    send("DELETE", &order_of("bob"), &[], "");
    let path = order_of("ann");
    send("DELETE", &path, &["x-buyer: ann"], "");
    send("POST", &format!("{path}/payment"), &[], "");
    send("DELETE", &path, &[], "");
}

#[tokio::test]
async fn the_query_of_the_manual_lists_each_change() {
    let query = MANUAL.split("```sql\n").nth(1).unwrap().split("```").next().unwrap();
    sqlx::any::install_default_drivers();
    for database in TestDatabase::all() {
        change_the_stock_in_every_way(&Served::start(&database.url(), "none"));
        let mut connection = AnyConnection::connect(&database.plain_url()).await.unwrap();
        let rows = sqlx::raw_sql(query).fetch_all(&mut connection).await.unwrap();
        let describe = |row: &AnyRow| {
            let (kind, actor): (String, String) = (row.get("kind"), row.get("actor"));
            assert!(MANUAL.contains(&format!("| `{kind}` |")), "the manual lacks {kind}");
            format!("{kind} {} {actor}", row.get::<i64, _>("delta"))
        };
        // Two changes can have the same time.
        let mut changes: Vec<String> = rows.iter().map(describe).collect();
        changes.sort();
        let expected = [
            "DEDUCT -1 ann",
            "DEDUCT -1 bob",
            "DEDUCT-LATE -1 ann",
            "OPEN 5 admin",
            "RESTOCK -2 admin",
            "RESTORE 1 ann",
            "RESTORE 1 bob",
            "RETURN 1 ann",
            "VOID 0 admin",
        ];
        assert_eq!(changes, expected, "{}", database.product());
    }
}
