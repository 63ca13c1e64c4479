//! Turns the panics and messages of a program's callbacks into text for one log line.

use std::any::Any;

/// The maximum number of characters that an error repeats of a callback's message.
const MAX_MESSAGE_CHARS: usize = 500;

/// Completes a sentence whose subject is the callback.
pub(crate) fn panicked(payload: &(dyn Any + Send)) -> String {
    let formatted = payload.downcast_ref::<String>().map(String::as_str);
    match formatted.or_else(|| payload.downcast_ref::<&str>().copied()) {
        Some(message) => format!("panicked: {}", one_line(message)),
        None => "panicked".to_owned(),
    }
}

/// Shortens a callback's message and replaces its control characters, so that it fits on one log line.
pub(crate) fn one_line(message: &str) -> String {
    message.chars().take(MAX_MESSAGE_CHARS).map(|c| if c.is_control() { ' ' } else { c }).collect()
}
