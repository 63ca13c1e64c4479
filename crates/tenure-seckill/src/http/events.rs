//! The route for the event feed.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use serde::{Deserialize, Serialize};

use super::auth::Operator;
use super::extract::{PageSize, Parameters};
use super::{Answer, Problem, Shared};
use crate::database::Event;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct EventsQuery {
    /// The position of the last event that the reader has processed.
    after: Option<String>,
    /// The time of that event. After a restore of the database, another event may have its position.
    after_at: Option<String>,
    limit: Option<usize>,
}

#[derive(Serialize)]
pub(super) struct EventsPage {
    events: Vec<Event>,
    /// The value of `after` for the next request.
    next: i64,
    /// The value of `after_at` for the next request. It is `None` if no event has the position `next`.
    next_at: Option<i64>,
    /// Whether further events are already waiting.
    more: bool,
}

pub(super) async fn list(
    State(context): State<Shared>,
    _: Operator,
    Parameters(query): Parameters<EventsQuery>,
) -> Answer<Json<EventsPage>> {
    let size = PageSize::new(query.limit)?;
    let after = parse_cursor(query.after, "after must be the value of next from the previous page")?;
    let after_at =
        parse_cursor(query.after_at, "after_at must be the value of next_at from the previous page")?;
    if after.is_none() && after_at.is_some() {
        return Err(Problem::invalid("after_at must come with after"));
    }
    let position = after.unwrap_or(0);
    let (mut events, bounds) =
        context.service.database().events(position - 1, size.with_lookahead() + 1).await?;
    let last_read = events.first().is_some_and(|event| event.position == position).then(|| events.remove(0));
    let last_read_at = last_read.map(|event| event.at);
    if position > bounds.deleted && after_at.is_some() && after_at != last_read_at {
        let detail = format!(
            "the event at position {position} is not the one from after_at, so the database has lost events; read the \
             orders, and continue without after"
        );
        return Err(Problem::new(StatusCode::GONE, "events-deleted", detail));
    }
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
    let next_at = events.last().map(|event| event.at).or(last_read_at);
    Ok(Json(EventsPage { events, next, next_at, more }))
}

/// Reads a number that the previous page has given. An empty text counts as absent.
fn parse_cursor(text: Option<String>, requirement: &str) -> Answer<Option<i64>> {
    let Some(text) = text.filter(|text| !text.is_empty()) else { return Ok(None) };
    let number = text.parse().ok().filter(|number| *number >= 0);
    number.map(Some).ok_or_else(|| Problem::invalid(requirement))
}
