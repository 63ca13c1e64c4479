//! The operator's page: what is left and sold, whom each layer refused, and whether the books are right.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use axum::extract::State;
use axum::http::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS};
use axum::response::{Html, IntoResponse};
use axum::routing::get;
use axum::{Json, Router};
use serde_json::{Value, json};
use uuid::Uuid;

use crate::http::{Admin, App};

const PAGE: &str = include_str!("operator/page.html");

/// Each node counts for itself: by this name the page keeps them apart behind a balancer.
static NODE: LazyLock<String> = LazyLock::new(|| Uuid::now_v7().to_string());

pub(crate) fn routes() -> Router<App> {
    Router::new().route("/operator", get(page)).route("/operator/figures", get(figures))
}

/// The page is public: it shows no data without the key.
async fn page() -> impl IntoResponse {
    // Only the script and the style that bear this number count, whatever else may get into the page.
    let nonce = format!("{:032x}", rand::random::<u128>());
    let policy = format!(
        "default-src 'none'; script-src 'nonce-{nonce}'; style-src 'nonce-{nonce}'; connect-src 'self'; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    );
    let headers = [
        (CONTENT_SECURITY_POLICY, policy.as_str()),
        (CACHE_CONTROL, "no-store"),
        (REFERRER_POLICY, "no-referrer"),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    (headers, Html(PAGE.replace("{{nonce}}", &nonce))).into_response()
}

/// `sales` is null while the database does not answer: what this node counts can be seen also then.
async fn figures(State(app): State<App>, _: Admin) -> Json<Value> {
    let sales = app.service.books().figures().await.ok();
    Json(json!({ "sales": sales, "node": *NODE, "counted": counted(&app.metrics.render()) }))
}

/// The counters with one label out of the text for Prometheus: by name, and by what the label says.
fn counted(text: &str) -> BTreeMap<&str, BTreeMap<&str, u64>> {
    let mut counted = BTreeMap::<_, BTreeMap<_, _>>::new();
    for line in text.lines().filter(|line| line.starts_with("seckill_")) {
        if let Some((name, rest)) = line.split_once('{')
            && let Some((label, count)) = rest.split_once("\"} ")
            && let (Some((_, value)), Ok(count)) = (label.split_once("=\""), count.parse())
            && name.ends_with("_total")
        {
            counted.entry(name).or_default().insert(value, count);
        }
    }
    counted
}
