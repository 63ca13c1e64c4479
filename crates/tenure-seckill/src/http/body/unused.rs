//! Checks the body of a call that takes none.
//!
//! Such a call applies now, and to the whole order or sale. Any content could mean something else, such as a failed
//! payment or a partial refund.

use axum::extract::{FromRequest, Request};
use serde_json::{Value, json};

use super::receive;
use crate::http::strictness::shorten;
use crate::http::{Answer, Problem, Shared};

/// Proof that the body, of any content type, has no content.
pub(in crate::http) struct NoBody;

impl FromRequest<Shared> for NoBody {
    type Rejection = Problem;

    async fn from_request(request: Request, _: &Shared) -> Answer<NoBody> {
        let bytes = receive(request).await?;
        let json = serde_json::from_slice::<Value>(&bytes).ok();
        // HTTP clients that always send JSON write one of these for "nothing".
        let blanks = [Value::Null, json!({}), json!([]), json!("")];
        if bytes.trim_ascii().is_empty() || json.as_ref().is_some_and(|json| blanks.contains(json)) {
            return Ok(NoBody);
        }
        let field = json.as_ref().and_then(|json| json.as_object()?.keys().next());
        let unused =
            field.map_or_else(|| "a body".to_owned(), |field| format!("the field \"{}\"", shorten(field)));
        Err(Problem::invalid(format!(
            "this call does not use {unused}, and always applies now to the whole order or sale; nothing was changed; \
             if you want that effect, send no body"
        )))
    }
}
