//! Reads and writes RESP2 and RESP3, the protocols of Redis.
//!
//! A value is a sequence of [elements](Element). The parser counts the outstanding elements instead of recursing, so it
//! allocates nothing, and accepts any input.

/// A value without the values that are nested in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Element<'a> {
    /// A null of any type.
    Null,
    /// The digits of an integer.
    Integer(&'a [u8]),
    /// A simple, bulk or verbatim string.
    Text(&'a [u8]),
    /// An error reply.
    Error(&'a [u8]),
    /// The start of an array, a set, a map or a push message, with the number of values that follow.
    Aggregate(usize),
    /// A whole line of another type, or one that is not RESP.
    Other(&'a [u8]),
}

impl<'a> Element<'a> {
    /// Parses the first element, and returns it with the remaining bytes. `None` if it is incomplete.
    #[must_use]
    pub fn parse(bytes: &'a [u8]) -> Option<(Element<'a>, &'a [u8])> {
        let end = bytes.iter().position(|byte| *byte == b'\n')?;
        let line = bytes[..end].strip_suffix(b"\r").unwrap_or(&bytes[..end]);
        let rest = &bytes[end + 1..];
        let count = |digits| str::from_utf8(digits).ok()?.parse::<usize>().ok();
        let element = match line {
            b"_" | b"$-1" | b"*-1" => Element::Null,
            [b'+', text @ ..] => Element::Text(text),
            [b'-', text @ ..] => Element::Error(text),
            [b':', digits @ ..] => Element::Integer(digits),
            [kind @ (b'$' | b'=' | b'!'), digits @ ..] if let Some(length) = count(digits) => {
                let (text, rest) = rest.split_at_checked(length)?;
                let element = if *kind == b'!' { Element::Error(text) } else { Element::Text(text) };
                return Some((element, rest.get(b"\r\n".len()..)?));
            }
            [b'*' | b'~' | b'>', digits @ ..] if let Some(values) = count(digits) => {
                Element::Aggregate(values)
            }
            [b'%', digits @ ..] if let Some(pairs) = count(digits) => {
                Element::Aggregate(pairs.saturating_mul(2))
            }
            // Attributes precede the value to which they belong.
            [b'|', digits @ ..] if let Some(pairs) = count(digits) => {
                Element::Aggregate(pairs.saturating_mul(2).saturating_add(1))
            }
            _ => Element::Other(line),
        };
        Some((element, rest))
    }

    /// Returns the element's text. That of a null is empty, and an aggregate has none.
    #[must_use]
    pub fn text(self) -> Option<&'a [u8]> {
        match self {
            Element::Integer(text) | Element::Text(text) | Element::Error(text) | Element::Other(text) => {
                Some(text)
            }
            Element::Null => Some(&[]),
            Element::Aggregate(_) => None,
        }
    }
}

/// Returns the length of the first value, including nested values. `None` if it is incomplete.
#[must_use]
pub fn length(bytes: &[u8]) -> Option<usize> {
    let mut rest = bytes;
    let mut outstanding: usize = 1;
    while outstanding > 0 {
        let element;
        (element, rest) = Element::parse(rest)?;
        outstanding -= 1;
        if let Element::Aggregate(nested) = element {
            outstanding = outstanding.saturating_add(nested);
        }
    }
    Some(bytes.len() - rest.len())
}

/// Splits a sequence of commands or replies into its complete values.
pub fn values(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || bytes.split_off(..length(bytes)?))
}

/// Returns the texts of a command or a reply, however they are nested.
pub fn words(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    let elements = std::iter::from_fn(move || {
        let element;
        (element, bytes) = Element::parse(bytes)?;
        Some(element)
    });
    elements.filter_map(Element::text)
}

/// Encodes a bulk string.
#[must_use]
pub fn bulk(text: &[u8]) -> Vec<u8> {
    [format!("${}\r\n", text.len()).as_bytes(), text, b"\r\n"].concat()
}

/// Encodes a command.
#[must_use]
pub fn command(words: &[impl AsRef<[u8]>]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", words.len()).into_bytes();
    for word in words {
        bytes.extend_from_slice(&bulk(word.as_ref()));
    }
    bytes
}
