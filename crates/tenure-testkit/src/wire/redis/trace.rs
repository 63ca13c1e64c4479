//! Describes commands and replies for a trace, without what differs between two runs of a seed.

use tenure_lab::raw::resp::{self, Element};

/// The longest text that a trace shows. Longer ones are scripts and reports of `INFO`.
const LONGEST_SHOWN: usize = 200;

/// Describes a sequence of commands or replies.
pub(super) fn describe(bytes: &[u8]) -> String {
    resp::values(bytes).map(describe_value).collect::<Vec<_>>().join("; ")
}

fn describe_value(value: &[u8]) -> String {
    let Some((Element::Aggregate(_), nested)) = Element::parse(value) else {
        return describe_text(text(value));
    };
    // The reply to HELLO has the connection's ID.
    if text(nested) == b"server" {
        return "(hello)".to_owned();
    }
    // The names of a lock's other keys say nothing new.
    let shown = resp::values(nested).filter(|value| !text(value).starts_with(b"tenure:"));
    format!("[{}]", shown.map(describe_value).collect::<Vec<_>>().join(" "))
}

/// Returns the text of the first value. That of an aggregate is empty.
fn text(bytes: &[u8]) -> &[u8] {
    Element::parse(bytes).and_then(|(element, _)| element.text()).unwrap_or_default()
}

fn describe_text(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes);
    if text.starts_with("t1:") {
        // After the start of its owner, a lock's value has the process ID and the real time.
        format!("{text:.9}")
    } else if text.len() > LONGEST_SHOWN || text.contains('\n') {
        "(text)".to_owned()
    } else if text.contains('@') {
        "(record)".to_owned()
    } else if text.len() == 40 && text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        format!("script-{text:.4}")
    } else if text.is_empty() {
        "nil".to_owned()
    } else {
        text.into_owned()
    }
}
