//! As much of RESP as the simulator needs to split, route and describe messages.

/// The longest text that a trace shows. Longer ones are scripts and reports of `INFO`.
const LONGEST_SHOWN: usize = 200;

/// A value of RESP2 or RESP3.
pub(super) enum Value<'a> {
    /// Any value without elements. A null is empty.
    Text(&'a [u8]),
    Error(&'a [u8]),
    List(Vec<Value<'a>>),
    Push(Vec<Value<'a>>),
}

/// Parses the first value in `bytes`, and returns it with its length. `None` if it is incomplete.
pub(super) fn parse(bytes: &[u8]) -> Option<(Value<'_>, usize)> {
    let mut length = 1;
    while *bytes.get(length)? != b'\n' {
        length += 1;
    }
    let line = &bytes[1..length - 1];
    length += 1;
    let count = || str::from_utf8(line).ok()?.parse::<usize>().ok();
    let value = match bytes[0] {
        b'$' | b'=' | b'*' if line == b"-1" => Value::Text(&[]),
        b'$' | b'=' => {
            let with_line_end = bytes.get(length..length + count()? + 2)?;
            length += with_line_end.len();
            Value::Text(&with_line_end[..with_line_end.len() - 2])
        }
        kind @ (b'*' | b'~' | b'%' | b'>') => {
            let count = if kind == b'%' { count()? * 2 } else { count()? };
            let mut elements = Vec::with_capacity(count);
            for _ in 0..count {
                let (element, element_length) = parse(&bytes[length..])?;
                elements.push(element);
                length += element_length;
            }
            if kind == b'>' { Value::Push(elements) } else { Value::List(elements) }
        }
        b'-' => Value::Error(line),
        _ => Value::Text(line),
    };
    Some((value, length))
}

/// Returns the texts in a command or in a reply that is a list, or the reply's only text.
pub(super) fn words(bytes: &[u8]) -> Vec<&[u8]> {
    match parse(bytes) {
        Some((Value::List(elements) | Value::Push(elements), _)) => {
            elements.iter().map(Value::text).collect()
        }
        Some((value, _)) => vec![value.text()],
        None => Vec::new(),
    }
}

/// Whether a value is a published message, as opposed to the reply to a command.
pub(super) fn is_published(bytes: &[u8]) -> bool {
    bytes.starts_with(b">") && matches!(words(bytes).first(), Some(&(b"message" | b"smessage")))
}

pub(super) fn bulk(text: &[u8]) -> Vec<u8> {
    [format!("${}\r\n", text.len()).as_bytes(), text, b"\r\n"].concat()
}

pub(super) fn command(words: &[&[u8]]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", words.len()).into_bytes();
    for word in words {
        bytes.extend_from_slice(&bulk(word));
    }
    bytes
}

/// Describes a sequence of commands or replies.
pub(super) fn describe(mut bytes: &[u8]) -> String {
    let mut described = Vec::new();
    while let Some((value, length)) = parse(bytes) {
        described.push(value.describe());
        bytes = &bytes[length..];
    }
    described.join("; ")
}

impl<'a> Value<'a> {
    fn text(&self) -> &'a [u8] {
        match self {
            Value::Text(text) | Value::Error(text) => text,
            Value::List(_) | Value::Push(_) => &[],
        }
    }

    fn describe(&self) -> String {
        let (Value::List(elements) | Value::Push(elements)) = self else { return describe_text(self.text()) };
        match elements.first().map(Value::text) {
            // The reply to HELLO has the connection's ID.
            Some(b"server") => "(hello)".to_owned(),
            _ => {
                // The names of a lock's other keys say nothing new.
                let shown = elements.iter().filter(|element| !element.text().starts_with(b"tenure:"));
                format!("[{}]", shown.map(Value::describe).collect::<Vec<_>>().join(" "))
            }
        }
    }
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
