//! The operator's dashboard, and the figures that it polls.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use axum::Json;
use axum::extract::State;
use axum::response::Response;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::Shared;
use super::auth::Operator;
use super::extract::Parameters;
use super::page::Page;
use crate::database::SaleStatus;
use crate::now_ms;
use crate::sale::Name;
use crate::service::{ActivityReport, Probes};

static PAGE: LazyLock<Page> = LazyLock::new(|| {
    let script = concat!(
        include_str!("dashboard/charts.js"),
        include_str!("dashboard/sale.js"),
        include_str!("dashboard/nodes.js"),
        include_str!("dashboard/session.js")
    );
    Page::new(include_str!("dashboard/page.html"), include_str!("dashboard/style.css"), script)
});

/// Each node counts for itself. Behind a load balancer, the page keeps the nodes apart by this id.
static NODE_ID: LazyLock<String> = LazyLock::new(|| Uuid::now_v7().to_string());

/// The page itself is public. It shows no data without the operator's token.
pub(super) async fn page() -> Response {
    PAGE.respond()
}

#[derive(Deserialize)]
pub(super) struct FiguresQuery {
    /// `false` leaves out the sales, so that the answer does not wait for a database that is slow to read them.
    sales: Option<bool>,
}

#[derive(Serialize)]
pub(super) struct Figures {
    /// `None` while the database fails, or on request. The node's own figures are available even then.
    sales: Option<Vec<SaleStatus>>,
    node: &'static str,
    now: i64,
    counted: Counters,
    activity: BTreeMap<Name, ActivityReport>,
    #[serde(flatten)]
    probes: Probes,
}

/// Counters by metric and label.
type Counters = BTreeMap<String, BTreeMap<String, u64>>;

pub(super) async fn figures(
    State(context): State<Shared>,
    _: Operator,
    Parameters(query): Parameters<FiguresQuery>,
) -> Json<Figures> {
    let service = &context.service;
    let sales = if query.sales == Some(false) { None } else { service.database().sale_statuses().await.ok() };
    let ids = match &sales {
        Some(sales) => sales.iter().map(|status| status.sale.id.clone()).collect(),
        None => service.activity_reports().into_keys().collect(),
    };
    let probes = service.probe_stores(ids).await;
    // The node's own figures are read last, so that they are current however long the stores have taken.
    let mut activity = service.activity_reports();
    if let Some(sales) = &sales {
        activity.retain(|id, _| sales.iter().any(|status| status.sale.id == *id));
    }
    let counted = parse_counters(&context.metrics.render());
    Json(Figures { sales, node: &NODE_ID, now: now_ms(), counted, activity, probes })
}

/// Extracts the service's counters, which all have one label, from the Prometheus text format.
fn parse_counters(text: &str) -> Counters {
    let mut counters = Counters::new();
    for line in text.lines().filter(|line| line.starts_with("seckill_")) {
        if let Some((name, rest)) = line.split_once('{')
            && name.ends_with("_total")
            && let Some((label, count)) = rest.split_once("\"} ")
            && let Some((_, value)) = label.split_once("=\"")
            && let Ok(count) = count.parse()
        {
            counters.entry(name.to_owned()).or_default().insert(value.to_owned(), count);
        }
    }
    counters
}
