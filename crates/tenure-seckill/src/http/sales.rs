//! The routes for sales and their stock.

use axum::Json;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::auth::Operator;
use super::body::{Body, NoBody};
use super::extract::{PageSize, Parameters, Reader, idempotency_key};
use super::{Answer, Context, Problem, Shared};
use crate::database::{DatabaseError, Restock};
use crate::sale::{Basket, Line, Name, Sale, Terms};
use crate::service::Refusal;
use crate::{now_ms, utc};

const MAX_RESTOCK_UNITS: i64 = u32::MAX as i64;

#[derive(Deserialize)]
pub(super) struct NewSale {
    id: Name,
    opens_at: i64,
    closes_at: i64,
    most_per_order: u32,
    pay_within_ms: i64,
    stock: Vec<Line>,
    /// Lets a client copy a sale that it has read.
    #[serde(default, rename = "now")]
    _now: Option<i64>,
}

/// A sale that was created or changed.
#[derive(Serialize)]
pub(super) struct StoredSale {
    #[serde(flatten)]
    sale: Sale,
    /// The terms of the request that are valid, but probably a mistake.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<String>,
}

impl StoredSale {
    fn new(sale: Sale, warning: Option<String>) -> StoredSale {
        if let Some(warning) = &warning {
            tracing::warn!("{warning}");
        }
        StoredSale { sale, warnings: Vec::from_iter(warning) }
    }
}

pub(super) async fn create(
    State(context): State<Shared>,
    _: Operator,
    Body(new): Body<NewSale>,
) -> Answer<(StatusCode, Json<StoredSale>)> {
    let service = &context.service;
    let NewSale { id, opens_at, closes_at, most_per_order, pay_within_ms, stock, .. } = new;
    let sale = Sale { id, opens_at, closes_at, most_per_order, pay_within_ms };
    sale.validate().map_err(Problem::invalid)?;
    let stock = Basket::initial_stock(stock).map_err(|error| Problem::invalid(format!("stock: {error}")))?;
    if closes_at <= now_ms() && matches!(service.database().sale(&sale.id).await, Err(DatabaseError::Unknown))
    {
        return Err(Problem::invalid(format!("closes_at is {}, but must be in the future", utc(closes_at))));
    }
    let is_new = service.create(&sale, &stock).await?;
    let warning = sale.payment_period_warning();
    Ok((if is_new { StatusCode::CREATED } else { StatusCode::OK }, Json(StoredSale::new(sale, warning))))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct SalesQuery {
    /// The id of the last sale of the previous page.
    after: Option<String>,
    limit: Option<usize>,
}

pub(super) async fn list(
    State(context): State<Shared>,
    _: Operator,
    Parameters(query): Parameters<SalesQuery>,
) -> Answer<Json<Value>> {
    let size = PageSize::new(query.limit)?;
    let after = query.after.unwrap_or_default();
    if !after.is_empty() && after.parse::<Name>().is_err() {
        return Err(Problem::invalid("after must be the value of next from the previous page"));
    }
    let mut sales = context.service.database().sales_after(&after, size.with_lookahead()).await?;
    let next = size.cut(&mut sales).map(|sale| sale.id.clone());
    Ok(Json(json!({ "sales": sales, "next": next, "now": crate::now_ms() })))
}

/// A sale with the node's time, by which a countdown corrects the clock of its device.
#[derive(Serialize)]
struct TimedSale {
    #[serde(flatten)]
    sale: Sale,
    now: i64,
}

/// The operator reads the database. Everybody else reads the node's copy, because countdowns poll this route.
pub(super) async fn show(
    State(context): State<Shared>,
    reader: Reader,
    Path(sale): Path<Name>,
) -> Answer<Response> {
    let sale = match reader {
        Reader::Operator => context.service.database().sale(&sale).await?,
        Reader::Public => context.service.recent_terms(&sale).await?,
    };
    // A cached response would set the client's clock back by its age.
    Ok(([(header::CACHE_CONTROL, "no-store")], Json(TimedSale { sale, now: now_ms() })).into_response())
}

/// [`Terms`], with the id and the time, so that a client can send back the sale that it has read.
#[derive(Deserialize)]
pub(super) struct SalePatch {
    id: Option<Name>,
    opens_at: Option<i64>,
    closes_at: Option<i64>,
    most_per_order: Option<u32>,
    pay_within_ms: Option<i64>,
    #[serde(default, rename = "now")]
    _now: Option<i64>,
}

pub(super) async fn change(
    State(context): State<Shared>,
    _: Operator,
    Path(sale): Path<Name>,
    Body(patch): Body<SalePatch>,
) -> Answer<Json<StoredSale>> {
    let SalePatch { id, opens_at, closes_at, most_per_order, pay_within_ms, .. } = patch;
    if let Some(id) = id.filter(|id| *id != sale) {
        return Err(Problem::invalid(format!("id is \"{id}\", but the sale \"{sale}\" cannot be renamed")));
    }
    let sale =
        context.service.change(&sale, &Terms { opens_at, closes_at, most_per_order, pay_within_ms }).await?;
    let warning = pay_within_ms.and(sale.payment_period_warning());
    Ok(Json(StoredSale::new(sale, warning)))
}

pub(super) async fn close(
    State(context): State<Shared>,
    _: Operator,
    Path(sale): Path<Name>,
    _: NoBody,
) -> Answer<Json<Sale>> {
    Ok(Json(context.service.close(&sale).await?))
}

pub(super) async fn remove(
    State(context): State<Shared>,
    _: Operator,
    Path(sale): Path<Name>,
    _: NoBody,
) -> Answer<StatusCode> {
    context.service.remove(&sale).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(super) async fn stock(
    State(context): State<Shared>,
    reader: Reader,
    Path(sale): Path<Name>,
) -> Answer<Response> {
    read_stock(&context, reader, &sale).await
}

/// Handles a read of the stock, whether or not it came through the router.
pub(super) async fn read_stock(context: &Context, reader: Reader, sale: &Name) -> Answer<Response> {
    let counts = match reader {
        Reader::Operator => Box::pin(context.service.current_stock(sale)).await?,
        Reader::Public => context.service.recent_stock(sale).await?,
    };
    Ok(Json(&*counts).into_response())
}

#[derive(Deserialize)]
pub(super) struct StockChange {
    item: Name,
    /// A negative quantity removes units.
    quantity: i64,
    /// Whether to add the item to the sale if the sale does not have it.
    #[serde(default)]
    new: bool,
}

pub(super) async fn restock(
    State(context): State<Shared>,
    _: Operator,
    Path(sale): Path<Name>,
    headers: HeaderMap,
    Body(change): Body<StockChange>,
) -> Answer<Json<Value>> {
    let request = idempotency_key(&headers)?;
    let item = &change.item;
    let delta = change.quantity;
    if !(-MAX_RESTOCK_UNITS..=MAX_RESTOCK_UNITS).contains(&delta) {
        return Err(Problem::invalid(format!(
            "quantity is {delta}, but must be from -{MAX_RESTOCK_UNITS} to {MAX_RESTOCK_UNITS}"
        )));
    }
    if change.new {
        item.plain().map_err(Problem::invalid)?;
    }
    let restock = Restock { sale: &sale, item, delta, request: &request, may_add_item: change.new };
    match context.service.apply_restock(&restock).await {
        Ok(is_new) => Ok(Json(json!({ "added": if is_new { delta } else { 0 } }))),
        Err(Refusal::SoldOut) => {
            let mut problem = Problem::from(Refusal::SoldOut);
            problem.detail = format!("fewer than {} units of \"{item}\" are available to remove", -delta);
            Err(problem)
        }
        Err(refusal) => Err(refusal.into()),
    }
}

pub(super) async fn audit(
    State(context): State<Shared>,
    _: Operator,
    Path(sale): Path<Name>,
) -> Answer<Json<Value>> {
    let findings = context.service.audit(&sale).await?;
    let totals = context.service.totals(&sale).await?;
    let cache_agrees = context.service.cache_agrees(&sale).await?;
    Ok(Json(totals.report(&findings, cache_agrees)))
}
