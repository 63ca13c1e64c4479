//! The routes for orders.

use std::net::{IpAddr, SocketAddr};

use axum::Json;
use axum::extract::{ConnectInfo, Path, Request, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::auth::{Caller, Operator};
use super::body::{NoBody, receive_json};
use super::extract::{OrderNumber, PageSize, Parameters, client_address, idempotency_key};
use super::{Answer, Context, Problem, Shared, crowd};
use crate::database::OrderFilter;
use crate::sale::{self, Name, Order, Purchase};

/// An order as clients receive it.
#[derive(Serialize)]
pub(super) struct OrderView {
    #[serde(flatten)]
    order: Order,
    created_at: Option<i64>,
}

impl From<Order> for OrderView {
    fn from(order: Order) -> OrderView {
        OrderView { created_at: order.created_at(), order }
    }
}

pub(super) async fn buy(
    State(context): State<Shared>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    Path(sale): Path<Name>,
    mut request: Request,
) -> Answer<Response> {
    place(&context, peer.ip(), sale, &mut request).await
}

/// Handles an order, whether or not it came through the router.
pub(super) async fn place(
    context: &Context,
    peer: IpAddr,
    sale: Name,
    request: &mut Request,
) -> Answer<Response> {
    let headers = request.headers();
    let buyer = context.verifier.buyer(headers)?;
    let address = client_address(context, peer, headers);
    let key = idempotency_key(headers);
    let basket = crowd::parse_basket(&receive_json(request).await?)?;
    Ok(match context.service.purchase(Purchase { sale, buyer, request: key?, basket }, address).await {
        Ok(order) => (StatusCode::CREATED, Json(OrderView::from(order))).into_response(),
        Err(rejection) => crowd::reject(rejection, std::mem::take(request.headers_mut())),
    })
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct OrdersQuery {
    state: Option<sale::State>,
    buyer: Option<Name>,
    /// The number of the last order of the previous page.
    #[serde(default)]
    after: String,
    limit: Option<usize>,
}

#[derive(Serialize)]
pub(super) struct OrdersPage {
    orders: Vec<OrderView>,
    next: Option<String>,
}

pub(super) async fn list(
    State(context): State<Shared>,
    caller: Caller,
    Path(sale): Path<Name>,
    Parameters(query): Parameters<OrdersQuery>,
) -> Answer<Json<OrdersPage>> {
    let size = PageSize::new(query.limit)?;
    if !query.after.is_empty() && Uuid::try_parse(&query.after).is_err() {
        return Err(Problem::invalid("after must be the value of next from the previous page"));
    }
    let service = &context.service;
    let filter = OrderFilter {
        state: query.state,
        buyer: query.buyer.as_ref(),
        after: &query.after,
        limit: size.with_lookahead(),
    };
    let mut orders = match &caller {
        Caller::Operator => {
            service.database().sale(&sale).await?;
            service.database().find_orders(&sale, &filter).await?
        }
        Caller::Buyer(buyer) if filter.buyer.is_none_or(|requested| requested == buyer) => {
            service.recent_terms(&sale).await?;
            let filter = OrderFilter { buyer: Some(buyer), ..filter };
            service.with_buyer_connection(service.database().find_orders(&sale, &filter)).await?
        }
        Caller::Buyer(_) => {
            return Err(Problem::unauthorized("only the operator can list another buyer's orders"));
        }
    };
    let next = size.cut(&mut orders).map(|order| order.number.clone());
    Ok(Json(OrdersPage { orders: orders.into_iter().map(OrderView::from).collect(), next }))
}

pub(super) async fn show(
    State(context): State<Shared>,
    caller: Caller,
    OrderNumber(number): OrderNumber,
) -> Answer<Json<OrderView>> {
    let order = match caller {
        Caller::Buyer(buyer) => context.service.order(&number, &buyer).await?,
        Caller::Operator => context.service.database().order(&number).await?,
    };
    Ok(Json(order.into()))
}

pub(super) async fn cancel(
    State(context): State<Shared>,
    caller: Caller,
    OrderNumber(number): OrderNumber,
    _: NoBody,
) -> Answer<Json<OrderView>> {
    let order = match caller {
        Caller::Buyer(buyer) => context.service.cancel(&number, &buyer).await?,
        Caller::Operator => context.service.call_off(&number).await?,
    };
    Ok(Json(order.into()))
}

/// Only the operator reports a payment, because a buyer could claim one without paying.
pub(super) async fn pay(
    State(context): State<Shared>,
    _: Operator,
    OrderNumber(number): OrderNumber,
    _: NoBody,
) -> Answer<Json<OrderView>> {
    Ok(Json(context.service.pay(&number).await?.into()))
}

pub(super) async fn ship(
    State(context): State<Shared>,
    _: Operator,
    OrderNumber(number): OrderNumber,
    _: NoBody,
) -> Answer<Json<OrderView>> {
    Ok(Json(context.service.settle(&number, sale::State::Shipped).await?.into()))
}

pub(super) async fn refund(
    State(context): State<Shared>,
    _: Operator,
    OrderNumber(number): OrderNumber,
    _: NoBody,
) -> Answer<Json<OrderView>> {
    Ok(Json(context.service.settle(&number, sale::State::Refunded).await?.into()))
}
