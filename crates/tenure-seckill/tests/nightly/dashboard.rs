//! The operator's dashboard, in a browser.

use rustix::process::Signal;
use serde_json::json;
use tenure_lab::server::Data;
use tenure_seckill::now_ms;

use crate::browser::{Browser, shows};
use crate::support::served::{ADMIN_TOKEN, FAR_FUTURE, OPERATOR, Served, buyer_header, new_sale, serve};
use crate::support::{HOUR, TestDatabase, redis, redis_url};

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
    browser.submit(ADMIN_TOKEN);
    browser
}

#[test]
fn the_dashboard_follows_a_sale_and_controls_it() {
    let database = TestDatabase::sqlite();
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
    browser.until("the stock is shown", &has_row(&["tea", "3", "0", "0", "0"]));
    browser.until("the sale is audited", &shows("Audit passed"));
    let order_of_sales = "[...document.querySelectorAll('h2')].map(name => name.textContent)";
    assert_eq!(browser.evaluate(order_of_sales), json!(["s", "b-upcoming", "a-closed"]));

    let buy = |buyer: &str, units| node.buy_of("s", &[("tea", units)], &buyer_header(buyer)).unwrap().1;
    let pay = |order: &str| node.send("POST", &format!("/orders/{order}/payment"), &[OPERATOR], "");
    let [ann, bob] = [("ann", 2), ("bob", 1)]
        .map(|(buyer, units)| buy(buyer, units)["number"].as_str().unwrap().to_owned());
    assert_eq!(buy("eve", 1)["code"], "sold-out");
    pay(&bob);
    browser.until("unpaid and paid units are told apart", &has_row(&["teaSold out", "0", "0", "2", "1"]));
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
    let broken_headings = format!(
        "[...{CARD}.querySelectorAll('.items thead th')].filter(heading => {{
            const text = new Range();
            text.selectNodeContents(heading);
            const edge = heading.closest('.scroll').getBoundingClientRect().right;
            return text.getClientRects().length > 1 || text.getBoundingClientRect().right > edge + 1;
        }}).map(heading => heading.textContent)"
    );
    assert_eq!(browser.evaluate(&broken_headings), json!([]));
    assert_eq!(browser.evaluate("getComputedStyle(document.body).color"), "rgb(255, 255, 255)");
    let home = node.url.clone();
    drop(node);
    browser.until("the page reports the outage", &shows("does not answer"));
    assert_eq!(browser.evaluate(&has_row(&["tea", "7", "0", "0", "1"])), true, "the last figures stay");
    for url in &browser.urls {
        assert!(url.starts_with(&home) && !url.contains(ADMIN_TOKEN) && !url.contains("wrong"), "{url}");
    }
    assert_eq!(browser.errors, [""; 0], "the script failed, or the page violates its own security policy");
}

/// Opens the dashboard of a node without authentication, on a large screen.
fn watch(node: &Served) -> Browser {
    let mut browser = Browser::start();
    let screen = json!({ "width": 1280, "height": 800, "deviceScaleFactor": 1, "mobile": false });
    browser.call("Emulation.setDeviceMetricsOverride", screen);
    browser.call("Page.navigate", json!({ "url": format!("{}/operator", node.url) }));
    browser.until("the sale is shown", &format!("{CARD} !== null"));
    browser
}

fn is_marked_old(source: &str) -> String {
    format!("{CARD}.classList.contains('old-{source}')")
}

fn reports_outage(store: &str) -> String {
    format!("/{store}: (unavailable|not answering)/.test(document.body.innerText)")
}

const NO_ALERT: &str = "document.getElementById('alert').hidden";

#[test]
fn the_dashboard_shows_a_stalled_database() {
    let database = TestDatabase::postgres();
    let redis = redis();
    let node = Served::start(&database.url(), &redis_url(&redis));
    node.open(5);
    assert_eq!(node.buy_until_decided("ann").0, 201);
    let mut browser = watch(&node);
    let audit_is_green = format!("{}.classList.contains('good')", part("audit"));
    browser.until("the audit has passed", &audit_is_green);

    std::thread::scope(|scope| {
        let stall = database.stall();
        for buyer in ["bob", "eve", "joe"] {
            let node = &node;
            scope.spawn(move || assert_eq!(node.buy_until_decided(buyer).0, 201));
        }
        browser.until("the reserved units are shown", &has_row(&["tea", "4", "3", "1", "0"]));
        browser.until("the buyers' count is shown", &shows("buyers see 1"));
        let is_stuck = format!("{} && !{audit_is_green}", shows("Orders are stuck"));
        browser.until("the stuck orders are reported, and the audit is not green", &is_stuck);
        drop(stall);
    });
    browser.until("the orders are shown", &has_row(&["tea", "1", "0", "4", "0"]));
    browser.until("the stall is over", &format!("!{} && {audit_is_green}", shows("stuck")));

    let lock = database.lock_item("s", "tea");
    database.run(&format!("update seckill_orders set pay_until = {} where buyer = 'ann'", now_ms() - HOUR));
    database.run(&format!("update seckill_epochs set bypass_until = {FAR_FUTURE}"));
    browser.until("the overdue order is reported", &shows("Unpaid orders do not expire"));
    browser.until("another node's bypass is reported", &shows("A node sells without the cache"));
    drop(lock);
    database.run("update seckill_epochs set bypass_until = 0");
    browser.until("both faults are over", &format!("{}.hidden", part("faults")));
    let stall = browser.evaluate("describeStall(0, 0, [{ accepted: 9, deferred: 1 }], ['tea'])");
    assert!(stall.as_str().unwrap().starts_with("Orders are stuck for tea"), "{stall}");

    database.pause();
    let figures = node.get("/operator/figures?sales=false").1;
    assert_ne!(figures["stores"]["database"], "ok", "{figures}");
    assert_eq!(figures["activity"]["s"]["backlog"], 0, "{figures}");
    browser.until("the database is reported", &reports_outage("Database"));
    let only_stock_is_old = format!("{} && !{}", is_marked_old("database"), is_marked_old("node"));
    browser.until("the stock is marked as old, and the traffic is not", &only_stock_is_old);
    database.resume();
    browser.until("the page has recovered", &format!("{NO_ALERT} && !{}", is_marked_old("database")));

    node.signal(Signal::STOP);
    browser.until("a hanging poll marks all figures as old", &is_marked_old("node"));
    browser.until("the stores are not shown as healthy", &shows("Database: unknown"));
    node.signal(Signal::CONT);
    browser.until("the page has recovered", &format!("{NO_ALERT} && !{}", is_marked_old("node")));
    assert_eq!(browser.errors, [""; 0]);
}

#[test]
fn the_dashboard_shows_outages_without_orders_and_counts_a_restarted_node_once() {
    let database = TestDatabase::sqlite();
    let cache = redis();
    let locks = redis();
    let command = || {
        let mut command = serve(&database.url(), &format!("redis://{}", cache.address()));
        command.args([
            "--dev",
            "--patience",
            "60",
            "--lock",
            &format!("redis://{}?restart_wait=0", locks.address()),
        ]);
        command
    };
    let node = Served::ready(&mut command());
    node.open(5);
    let mut browser = watch(&node);
    for store in ["Database", "Cache", "Lock store"] {
        browser.until("the store is healthy", &shows(&format!("{store}: ok")));
    }

    cache.kill();
    locks.kill();
    browser.until("the cache is reported", &reports_outage("Cache"));
    browser.until("the lock store is reported", &reports_outage("Lock store"));
    assert_eq!(node.buy_until_decided("ann").0, 201);
    browser.until("the degraded order is dated", &shows("the last before"));
    cache.restart(Data::Kept).unwrap();
    locks.restart(Data::Kept).unwrap();
    browser.until("the alert is cleared", &format!("{NO_ALERT} && {}", shows("Cache: ok since")));

    let port = node.port;
    drop(node);
    browser.until("the page reports the outage", &shows("The service does not answer"));
    let _node = Served::spawn(&mut command(), port);
    browser.until("the new node has answered", NO_ALERT);
    assert_eq!(browser.evaluate(&shows("traffic of 1 node")), true);

    // The page is given the figures directly, so that this holds however the service counts.
    let funnel = "(() => { const card = cards.get('s'); \
                  card.updateFunnel([{ outcomes: { accepted: 2, repeated: 100 }, rejected_by: {} }]); \
                  return [card.part('funnel').lastChild.textContent, card.part('outcomes').textContent]; })()";
    let expected = json!(["Accepted2", "Not counted above: 100 repeated, which got their existing order."]);
    assert_eq!(browser.evaluate(funnel), expected);
    assert_eq!(browser.errors, [""; 0]);
}

fn restock_and_close(browser: &mut Browser, node: &Served) {
    let select_quantity = format!("{}.querySelector('input').select()", part("restock"));
    browser.evaluate(&select_quantity);
    browser.submit("-9");
    browser.until("an impossible withdrawal is explained", &shows("fewer than 9 units"));
    browser.evaluate(&select_quantity);
    browser.submit("5");
    browser.until("the restock is shown", &has_row(&["tea", "7", "0", "0", "1"]));

    browser.evaluate(&format!("window.confirm = () => false; {}.click()", part("close")));
    assert_eq!(browser.evaluate(&format!("{}.textContent", part("result"))), "Added 5 of tea.");
    assert_eq!(node.get("/sales/s").1["closes_at"], FAR_FUTURE);
    browser.evaluate(&format!("window.confirm = () => true; {}.click()", part("close")));
    browser.until("the sale is closed", &format!("{}.textContent === 'Closed'", part("phase")));
    assert_eq!(node.buy_of("s", &[("tea", 1)], &buyer_header("joe")).unwrap().1["code"], "closed");
}
