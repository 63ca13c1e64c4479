//! The operator's dashboard, in a browser.

use serde_json::json;
use tenure_seckill::now_ms;

use crate::browser::Browser;
use crate::support::served::{FAR_FUTURE, OPERATOR, Served, buyer_header, new_sale};
use crate::support::{Database, HOUR};

const CARD: &str = "document.querySelector('[data-sale=s]')";

/// Returns a script that is true if a row of the running sale's tables starts with these cells.
fn has_row(cells: &[&str]) -> String {
    let cells = cells.join("|");
    format!(
        "[...{CARD}?.querySelectorAll('tbody tr') ?? []].some(row => \
         [...row.cells].map(cell => cell.textContent).join('|').startsWith('{cells}|'))"
    )
}

fn part(name: &str) -> String {
    format!("{CARD}.querySelector('[data-part={name}]')")
}

fn shows(text: &str) -> String {
    format!("document.body.innerText.includes({text:?})")
}

/// Opens the dashboard on a small screen with a dark color scheme, and logs in at the second attempt.
fn log_in(node: &Served) -> Browser {
    let mut browser = Browser::start();
    let screen = json!({ "width": 360, "height": 640, "deviceScaleFactor": 1, "mobile": false });
    browser.call("Emulation.setDeviceMetricsOverride", screen);
    let dark = json!({ "features": [{ "name": "prefers-color-scheme", "value": "dark" }] });
    browser.call("Emulation.setEmulatedMedia", dark);
    browser.call("Page.navigate", json!({ "url": format!("{}/operator", node.url) }));
    browser.until("the token is asked for", "document.activeElement.id === 'key'");
    browser.submit("wrong");
    browser.until("a wrong token is rejected", &shows("not the operator"));
    assert_eq!(browser.evaluate("document.getElementById('shown').hidden"), true);
    browser.submit("boss");
    browser
}

#[test]
fn the_dashboard_follows_a_sale_and_controls_it() {
    let database = Database::sqlite();
    let node = Served::with_auth(&database.url(), &[]);
    for (id, opens_at) in [("a-closed", 0), ("b-upcoming", now_ms() + HOUR)] {
        node.send(
            "POST",
            "/sales",
            &[OPERATOR],
            &new_sale(id, (opens_at, FAR_FUTURE), &[("cup", 1)]).to_string(),
        );
    }
    node.send("POST", "/sales/a-closed/close", &[OPERATOR], "");
    node.open(3);
    let mut browser = log_in(&node);
    browser.until("the stock is shown", &has_row(&["tea", "3", "0", "0"]));
    browser.until("the sale is audited", &shows("Audit passed"));
    let order_of_sales = "[...document.querySelectorAll('h2')].map(name => name.textContent)";
    assert_eq!(browser.evaluate(order_of_sales), json!(["s", "b-upcoming", "a-closed"]));

    let buy = |buyer: &str, units| node.buy_of("s", &[("tea", units)], &buyer_header(buyer)).unwrap().1;
    let pay = |order: &str| node.send("POST", &format!("/orders/{order}/payment"), &[OPERATOR], "");
    let [ann, bob] = [("ann", 2), ("bob", 1)]
        .map(|(buyer, units)| buy(buyer, units)["number"].as_str().unwrap().to_owned());
    assert_eq!(buy("eve", 1)["code"], "sold-out");
    pay(&bob);
    browser.until("unpaid and paid units are told apart", &has_row(&["teaSold out", "0", "2", "1"]));
    browser.until("the funnel counts the rejection", &has_row(&["Cache", "3", "1"]));
    browser.until("the funnel counts the orders", &has_row(&["Accepted", "2"]));
    for chart in ["orders", "rejections", "latency", "backlog"] {
        // An idle chart draws nothing above its axis at y = 102.
        let lines = format!("[...{}.querySelectorAll('.series')]", part(&format!("{chart}-chart")));
        let has_value = "line => line.getAttribute('d') && line.getBBox().y < 100";
        browser.until(&format!("the {chart} chart has a value"), &format!("{lines}.some({has_value})"));
    }
    node.send("DELETE", &format!("/orders/{ann}"), &[OPERATOR], "");
    pay(&ann);
    browser.until("the refund is shown", &shows("1 refund due"));
    restock_and_close(&mut browser, &node);

    assert_eq!(
        browser.evaluate("document.documentElement.scrollWidth <= 360"),
        true,
        "it is wider than the screen"
    );
    assert_eq!(browser.evaluate("getComputedStyle(document.body).color"), "rgb(255, 255, 255)");
    let home = node.url.clone();
    drop(node);
    browser.until("the page reports the outage", &shows("does not answer"));
    assert_eq!(browser.evaluate(&has_row(&["tea", "7", "0", "1"])), true, "the last figures stay");
    for url in &browser.urls {
        assert!(url.starts_with(&home) && !url.contains("boss") && !url.contains("wrong"), "{url}");
    }
    assert_eq!(browser.errors, [""; 0], "the script failed, or the page violates its own security policy");
}

fn restock_and_close(browser: &mut Browser, node: &Served) {
    let select_quantity = format!("{}.querySelector('input').select()", part("restock"));
    browser.evaluate(&select_quantity);
    browser.submit("-9");
    browser.until("an impossible withdrawal is explained", &shows("fewer than 9 units"));
    browser.evaluate(&select_quantity);
    browser.submit("5");
    browser.until("the restock is shown", &has_row(&["tea", "7", "0", "1"]));

    browser.evaluate(&format!("window.confirm = () => false; {}.click()", part("close")));
    assert_eq!(browser.evaluate(&format!("{}.textContent", part("result"))), "Added 5 of tea.");
    assert_eq!(node.get("/sales/s").1["closes_at"], FAR_FUTURE);
    browser.evaluate(&format!("window.confirm = () => true; {}.click()", part("close")));
    browser.until("the sale is closed", &format!("{}.textContent === 'Closed'", part("phase")));
    assert_eq!(node.buy_of("s", &[("tea", 1)], &buyer_header("joe")).unwrap().1["code"], "closed");
}
