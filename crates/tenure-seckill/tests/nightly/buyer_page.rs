//! The buyer's page, in a browser.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use serde_json::json;
use tenure_lab::patience::check_bound;
use tenure_lab::proxy::{Kind, Opaque, Proxy};
use tenure_seckill::http::signed;
use tenure_seckill::now_ms;

use crate::browser::{Browser, shows};
use crate::support::served::{FAR_FUTURE, OPERATOR, SECRET, Served, new_sale, serve, wait_until};
use crate::support::{HOUR, TestDatabase};

/// Opens the page on a phone's screen.
pub(crate) fn visit(url: &str) -> Browser {
    let mut browser = Browser::start();
    let screen = json!({ "width": 360, "height": 640, "deviceScaleFactor": 1, "mobile": true });
    browser.call("Emulation.setDeviceMetricsOverride", screen);
    browser.call("Page.navigate", json!({ "url": url }));
    browser
}

fn enter_name(browser: &mut Browser, name: &str) {
    browser.until("the form is shown", "document.getElementById('buyer')?.checkVisibility()");
    browser.evaluate("document.getElementById('buyer').select()");
    browser.call("Input.insertText", json!({ "text": name }));
}

fn reload(browser: &mut Browser) {
    browser.evaluate("window.isOld = true");
    browser.call("Page.reload", json!({}));
    browser.until("the page has been reloaded", "window.isOld === undefined");
}

#[test]
fn a_buyer_waits_for_the_opening_and_then_buys_cancels_and_pays() {
    let database = TestDatabase::sqlite();
    let node = Served::start(&database.url(), "memory");
    let mut browser = visit(&node.url);
    browser.until("the page knows no sale", &shows("No sale has been announced"));
    let item = "x".repeat(64);
    node.send(
        "POST",
        "/sales",
        &[],
        &new_sale("s", (now_ms() + HOUR, FAR_FUTURE), &[(&item, 1)]).to_string(),
    );
    browser.until("the countdown runs", &shows("Opens in 59:"));
    assert_eq!(browser.evaluate("document.getElementById('buy').disabled"), true);
    let name = "<img/src=x/onerror=alert(1)>&amp";
    enter_name(&mut browser, name);

    node.send("PATCH", "/sales/s", &[], &json!({ "opens_at": now_ms() + 2000 }).to_string());
    browser.click("buy");
    browser.until("the order is shown", &shows(&format!("for {name}")));
    browser.until("the stock is gone", &shows("Sold out"));
    assert_eq!(browser.evaluate(&shows("stands for your payment provider")), true);
    assert_eq!(browser.evaluate("document.images.length"), 0, "the name has become markup");
    assert_eq!(browser.evaluate("document.documentElement.scrollWidth"), 360);

    browser.click("cancel");
    browser.until("the cancellation is shown", &shows("is cancelled"));
    let mut other = None;
    wait_until("another buyer has the unit", || {
        other = node.buy_of("s", &[(&item, 1)], "x-buyer: bob").filter(|answer| answer.0 == 201);
        other.is_some()
    });
    browser.click("buy");
    browser.until("the rejection is explained", &shows("is sold out"));

    node.send("DELETE", &format!("/orders/{}", other.unwrap().1["number"].as_str().unwrap()), &[], "");
    browser.until("the rejection is gone", &format!("!({})", shows("is sold out")));
    browser.click("buy");
    browser.click("pay");
    browser.until("the payment is shown", &shows("is paid"));
    reload(&mut browser);
    browser.until("the order is still shown", &shows("is paid"));
    assert_eq!(database.value("select buyer from seckill_orders where state = 'paid'").unwrap(), name);
    assert!(browser.urls.iter().all(|url| url.starts_with(&node.url)), "{:?}", browser.urls);
    assert_eq!(browser.errors, [""; 0], "the script failed, or the page violates its own security policy");
}

/// The device's clock is slow by less than the `Date` header could show, and the buyer may ask once per second.
#[test]
fn an_early_click_is_sent_at_the_opening() {
    let database = TestDatabase::sqlite();
    let node = Served::ready(serve(&database.url(), "memory").args(["--dev", "--per-buyer", "1"]));
    node.send(
        "POST",
        "/sales",
        &[],
        &new_sale("s", (now_ms() + HOUR, FAR_FUTURE), &[("tea", 1)]).to_string(),
    );
    let mut browser = visit(&node.url);
    browser.until("the countdown runs", &shows("Opens in 59:"));
    browser.evaluate("{ const now = Date.now; Date.now = () => now() - 1400; }");
    let opens_at = now_ms() + 5000;
    node.send("PATCH", "/sales/s", &[], &json!({ "opens_at": opens_at }).to_string());
    wait_until("the opening is near", || now_ms() >= opens_at - 700);
    browser.click("buy");
    browser.until("the order is shown", &shows("You got it"));
    let outcomes = &node.get("/operator/figures").1["counted"]["seckill_orders_total"];
    assert_eq!(*outcomes, json!({ "accepted": 1 }));
    let ordered_at = database.count("select at from seckill_ledger where kind = 'DEDUCT'");
    check_bound(Duration::from_millis(ordered_at.abs_diff(opens_at)), Duration::from_millis(200));
}

/// Opens the page as a real shop serves it: from the node's origin, and with a signed name.
fn visit_real_shop(node: &Served, sale: &str, clock_error_ms: i64) -> Browser {
    let proof = json!({ "authorization": signed(SECRET, "ann", now_ms() / 1000 + 3600) });
    let script = include_str!("../../src/http/buyer_page/client.js")
        .replace(r#"{ "x-buyer": buyer }"#, &proof.to_string());
    let wrong_clock = format!("{{ const now = Date.now; Date.now = () => now() + {clock_error_ms}; }}");
    let html = include_str!("../../src/http/buyer_page/page.html")
        .replace("{{style}}", "")
        .replace("{{script}}", &format!("{wrong_clock}\n{script}"));
    let mut browser = visit(&format!("{}/health#{sale}", node.url));
    browser.until("the origin is the node's", &shows("ok"));
    let frame = browser.call("Page.getFrameTree", json!({}))["frameTree"]["frame"]["id"].clone();
    browser.call("Page.setDocumentContent", json!({ "frameId": frame, "html": html }));
    browser
}

#[test]
fn a_real_shop_opens_on_time_on_a_device_whose_clock_is_wrong() {
    let database = TestDatabase::sqlite();
    let node = Served::with_auth(&database.url(), &[]);
    for (sale, clock_error_ms) in [("slow", -10_000), ("fast", 10_000)] {
        let new = new_sale(sale, (now_ms() + HOUR, FAR_FUTURE), &[("tea", 1)]);
        assert_eq!(node.send("POST", "/sales", &[OPERATOR], &new.to_string()).0, 201);
        let mut browser = visit_real_shop(&node, sale, clock_error_ms);
        browser.until("the countdown runs", &shows("Opens in"));
        let opens_at = now_ms() + 4000;
        let change = json!({ "opens_at": opens_at }).to_string();
        assert_eq!(node.send("PATCH", &format!("/sales/{sale}"), &[OPERATOR], &change).0, 200);
        browser.until("the sale is shown as open", &shows("Open now"));
        let delay_ms = now_ms() - opens_at;
        assert!((0..5000).contains(&delay_ms), "{sale}: the page opened after {delay_ms} ms");
        browser.click("buy");
        browser.until("the order is shown", &shows("for ann"));
        assert_eq!(browser.errors, [""; 0]);
    }
}

#[test]
fn an_order_whose_reply_is_lost_is_repeated_with_its_key_after_a_reload() {
    let database = TestDatabase::sqlite();
    let node = Served::start(&database.url(), "memory");
    node.open(5);
    let proxy = Proxy::start(SocketAddr::from(([127, 0, 0, 1], node.port)), Opaque).unwrap();
    let trap = proxy.trap(|kind, message| kind == Kind::Reply && message.holds("201 Created"));
    let mut browser = visit(&format!("http://{}/", proxy.address()));
    browser.click("buy");
    wait_until("the reply is held back", || trap.first().is_some());
    trap.stop();
    reload(&mut browser);
    browser.until("the order is shown", &shows("You got it"));
    // Another key would have been answered with `already-bought`.
    let outcomes = &node.get("/operator/figures").1["counted"]["seckill_orders_total"];
    assert_eq!(*outcomes, json!({ "accepted": 1, "repeated": 1 }));
}

#[test]
fn a_buyer_who_must_retry_waits_for_retry_after_even_across_reloads() {
    let database = TestDatabase::sqlite();
    let node = Served::ready(serve(&database.url(), "memory").args(["--dev", "--per-buyer", "1"]));
    node.open(5);
    let mut browser = visit(&node.url);
    enter_name(&mut browser, "ann");
    let limited = || node.metric("seckill_orders_total{outcome=\"too-often\"}");
    let mut clicked = Instant::now();
    // A slow browser may click only after the limit has recovered, and then gets an order.
    wait_until("the page meets the rate limit", || {
        node.buy_of("s", &[("none", 1)], "x-buyer: ann");
        let before = limited();
        clicked = Instant::now();
        browser.click("buy");
        browser.until("the click is answered", &format!("{} || {}", shows("too often"), shows("You got it")));
        let is_limited = limited() > before;
        if !is_limited {
            browser.click("cancel");
            browser.until("the order is cancelled", &shows("is cancelled"));
        }
        is_limited
    });
    let rejections = limited();
    reload(&mut browser);
    browser.until("the retry has succeeded", &shows("You got it"));
    assert!(clicked.elapsed() >= Duration::from_secs(1));
    assert_eq!(limited(), rejections, "a retry came too early");
}
