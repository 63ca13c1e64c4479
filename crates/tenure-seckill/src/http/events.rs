//! The route for the event feed.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use serde::{Deserialize, Serialize};

use super::auth::Operator;
use super::extract::{PageSize, Parameters};
use super::{Answer, Problem, Shared};
use crate::books::Event;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct EventsQuery {
    /// The position of the last event that the reader has processed.
    after: Option<String>,
    limit: Option<usize>,
}

#[derive(Serialize)]
pub(super) struct EventsPage {
    events: Vec<Event>,
    /// The value of `after` for the next request.
    next: i64,
    /// Whether further events are already waiting.
    more: bool,
}

pub(super) async fn list(
    State(context): State<Shared>,
    _: Operator,
    Parameters(query): Parameters<EventsQuery>,
) -> Answer<Json<EventsPage>> {
    let size = PageSize::new(query.limit)?;
    let after = query.after.filter(|text| !text.is_empty()).map(|text| parse_position(&text)).transpose()?;
    let (mut events, bounds) =
        context.service.books().events(after.unwrap_or(0), size.with_lookahead()).await?;
    match after {
        Some(after) if after > bounds.last => {
            return Err(Problem::invalid(format!(
                "after is {after}, but the feed ends at {}; it may belong to another database",
                bounds.last
            )));
        }
        Some(after) if after < bounds.deleted => {
            let detail = format!(
                "the events up to {deleted} have been deleted; read the orders, and continue with after={deleted}",
                deleted = bounds.deleted
            );
            return Err(Problem::new(StatusCode::GONE, "events-deleted", detail));
        }
        _ => {}
    }
    let more = size.cut(&mut events).is_some();
    let next = events.last().map_or(after.unwrap_or(bounds.deleted), |event| event.position);
    Ok(Json(EventsPage { events, next, more }))
}

fn parse_position(text: &str) -> Answer<i64> {
    let position = text.parse().ok().filter(|position| *position >= 0);
    position.ok_or_else(|| Problem::invalid("after must be the value of next from the previous page"))
}
