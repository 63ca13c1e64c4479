//! Checks the body of a call that needs none.
//!
//! Such a call applies now, and to the whole order or sale. A strict node rejects every body that has any content.
//!
//! Otherwise the rule of version 0.1.2 applies, on which clients rely: a body that names items, an amount or a time is
//! rejected, and the fields of any other are reported. Its word lists can only guess, so they must not grow.

use axum::body::Bytes;
use axum::extract::{FromRequest, Request};
use serde_json::Value;

use super::{Notes, receive};
use crate::http::strictness::{Strictness, WHOLE_BODY, shorten};
use crate::http::{Answer, Problem, Shared};

/// A field with one of these words in its name, such as `line_items` or `amountCents`, selects a part.
const PART_WORDS: &str = "item items sku skus lines quantity quantities qty units amount amounts partial";
// These lists have whole names, in lower case without punctuation. As words, they occur in harmless names too.
const PART_FIELDS: &str = "line count total product products productid productids percent percentage";
const TIME_FIELDS: &str = "at time when date after until in delay delayms delayseconds afterms inms seconds minutes \
    closesat closeat closedat closetime closingtime closeafter closein endsat endat endtime opensat \
    cancelat deleteat removeat scheduledat effectiveat";
const FAILED_PAYMENTS: &str =
    "failed failure declined denied rejected canceled cancelled expired unpaid pending error";

/// A call that needs no body.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::http) enum Call {
    Cancel,
    Pay,
    Ship,
    Refund,
    Close,
    Remove,
}

impl Call {
    fn effect(self) -> &'static str {
        match self {
            Call::Cancel => "cancels the whole order now and returns all of its units",
            Call::Pay => "records that the whole order is paid",
            Call::Ship => "records that the whole order is shipped",
            Call::Refund => "records that the whole order is refunded",
            Call::Close => "closes the whole sale now (PATCH sets another closes_at)",
            Call::Remove => "removes the whole sale now, with its orders",
        }
    }

    /// Whether a field asks for something that the call does not do.
    fn conflicts_with(self, field: &str, value: &Value) -> bool {
        let words = words(field);
        let name = words.concat();
        let is_false = *value == false || *value == "false";
        match (self, name.as_str()) {
            _ if is_blank(value) => false,
            (Call::Cancel, "restock") | (Call::Pay, "paid" | "success") => is_false,
            (Call::Pay, "status" | "state" | "paymentstatus") => {
                value.as_str().is_some_and(|status| has_word(FAILED_PAYMENTS, &status.to_ascii_lowercase()))
            }
            _ if is_false => false,
            (_, "dryrun") | (Call::Remove, "keeporders") => true,
            // The other calls record what has happened, so a time is only a remark there.
            (Call::Cancel | Call::Close | Call::Remove, name) if has_word(TIME_FIELDS, name) => true,
            (_, name) => has_word(PART_FIELDS, name) || words.iter().any(|word| has_word(PART_WORDS, word)),
        }
    }

    /// Returns the first conflicting field at any depth. The JSON parser limits the depth.
    fn find_conflict(self, json: &Value) -> Option<&str> {
        match json {
            Value::Array(elements) => elements.iter().find_map(|element| self.find_conflict(element)),
            Value::Object(members) => members.iter().find_map(|(field, value)| {
                if self.conflicts_with(field, value) {
                    Some(field.as_str())
                } else {
                    self.find_conflict(value)
                }
            }),
            _ => None,
        }
    }

    /// Rejects a body that could change the meaning of the call.
    fn check_meaning(self, json: &Value) -> Answer<()> {
        if let Some(field) = self.find_conflict(json) {
            return Err(self.reject_field(field));
        }
        match json {
            Value::Array(elements) if !elements.is_empty() => Err(self.reject("a list")),
            // A number that comes with a cancellation is a quantity. With the other calls it may be a reference.
            Value::Number(_) if !matches!(self, Call::Pay | Call::Ship) => Err(self.reject("a number")),
            // In XML, multipart data or malformed JSON, any word may be a field.
            Value::String(text) if text.contains(['{', '<', ':', '=']) => {
                let mut fields =
                    text.split(|character: char| !character.is_alphanumeric() && character != '_');
                let conflict = fields.find(|field| self.conflicts_with(field, &Value::Bool(true)));
                conflict.map_or(Ok(()), |field| Err(self.reject_field(field)))
            }
            _ => Ok(()),
        }
    }

    fn reject(self, cause: &str) -> Problem {
        Problem::invalid(format!(
            "the body has {cause}, but this call always {}; nothing was changed; if you want that effect, send no body",
            self.effect()
        ))
    }

    fn reject_field(self, field: &str) -> Problem {
        self.reject(&format!("the field \"{}\"", shorten(field)))
    }
}

/// The body of a [`Call`], of any content type.
pub(in crate::http) struct UnusedBody {
    bytes: Bytes,
    strictness: Strictness,
}

impl FromRequest<Shared> for UnusedBody {
    type Rejection = Problem;

    async fn from_request(request: Request, context: &Shared) -> Answer<UnusedBody> {
        Ok(UnusedBody { bytes: receive(request).await?, strictness: context.strictness })
    }
}

impl UnusedBody {
    /// Rejects the body, or notes its fields.
    pub(in crate::http) fn check(self, call: Call) -> Answer<Notes> {
        let json = parse(&self.bytes);
        if self.strictness == Strictness::Lenient {
            call.check_meaning(&json)?;
        }
        let mut notes = Notes::default();
        match &json {
            _ if is_blank(&json) => {}
            Value::Object(members) => members.keys().for_each(|field| notes.ignore_field(field)),
            _ => notes.ignore_field(WHOLE_BODY),
        }
        self.strictness.check_fields(&notes.ignored_fields)?;
        Ok(notes)
    }
}

/// Reads JSON or a form. Any other body becomes a string.
fn parse(bytes: &[u8]) -> Value {
    let text = String::from_utf8_lossy(bytes);
    let text = text.trim_start_matches('\u{feff}').trim();
    serde_json::from_str(text).unwrap_or_else(|_| {
        if text.contains('=') && !text.contains(['{', '<', '\n']) {
            url::form_urlencoded::parse(text.as_bytes()).into_owned().collect()
        } else {
            text.into()
        }
    })
}

fn is_blank(value: &Value) -> bool {
    value.is_null() || *value == "" || value.as_array().is_some_and(Vec::is_empty)
}

fn has_word(list: &str, word: &str) -> bool {
    list.split(' ').any(|listed| listed == word)
}

/// Splits a name in snake case, kebab case or camel case into words in lower case.
fn words(field: &str) -> Vec<String> {
    let mut spaced = String::new();
    let mut after_lower_case = false;
    for character in field.chars() {
        if after_lower_case && character.is_ascii_uppercase() {
            spaced.push(' ');
        }
        after_lower_case = character.is_ascii_lowercase();
        spaced.push(if character.is_alphanumeric() { character.to_ascii_lowercase() } else { ' ' });
    }
    spaced.split_whitespace().map(str::to_owned).collect()
}
