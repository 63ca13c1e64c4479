//! What a holder shows: which lock it holds, how, and the token.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use crate::engine::Mode;
use crate::error::{Error, ErrorKind, Result};
use crate::key::{Key, Token};
use crate::lease::Lease;

/// The longest name of a realm, and of an engine, in bytes.
pub const MAX_REALM_BYTES: usize = 128;

/// What a holder shows to a guard: the lock (engine, realm, key), how it holds it, and the token.
///
/// Made of a lease: `Stamp::from(&lease)`; guards take `&lease` as it is. Its text is the value of the
/// HTTP header `Fencing-Token`, an item of structured fields (RFC 8941) with parameters:
///
/// ```
/// use tenure::engine::Mode;
/// use tenure::fence::Stamp;
///
/// # fn main() -> tenure::Result<()> {
/// let stamp = Stamp::new("redis", tenure::Key::new("orders/42")?, Mode::Exclusive, "1024".parse()?)?;
/// let header = stamp.to_string();
/// assert_eq!(header, r#""1024";engine="redis";key="orders/42";mode=exclusive"#);
/// assert_eq!(header.parse::<Stamp>()?, stamp);
/// # Ok(()) }
/// ```
///
/// In names, `%`, `"`, `\` and what is not ASCII are written as `%` and two hexadecimal digits for each byte. A
/// stamp is a claim, not a proof: its sender can write any number. Read it behind authentication.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Stamp {
    engine: Cow<'static, str>,
    realm: Option<String>,
    key: Key,
    mode: Mode,
    token: Token,
}

impl Stamp {
    /// A stamp of parts. Users have a [`Lease`], and write `Stamp::from(&lease)`.
    ///
    /// # Errors
    /// `Invalid` for the name of an engine that is empty, longer than 128 bytes, or holds a control
    /// character.
    pub fn new(engine: impl Into<Cow<'static, str>>, key: Key, mode: Mode, token: Token) -> Result<Stamp> {
        let engine = engine.into();
        check_name("the name of an engine", &engine)?;
        Ok(Stamp { engine, realm: None, key, mode, token })
    }

    /// Names the deployment that the lock lives in, such as `orders-redis`; see
    /// [one mark, one lock](crate::fence#one-mark-one-lock).
    ///
    /// # Errors
    /// `Invalid` for a name that is empty, longer than 128 bytes, or holds a control character.
    pub fn in_realm(mut self, realm: impl Into<String>) -> Result<Stamp> {
        let realm = realm.into();
        check_name("a realm", &realm)?;
        self.realm = Some(realm);
        Ok(self)
    }

    /// The engine's name, such as `redis`.
    #[must_use]
    pub fn engine(&self) -> &str {
        &self.engine
    }

    /// The deployment that the lock lives in, if it was named.
    #[must_use]
    pub fn realm(&self) -> Option<&str> {
        self.realm.as_deref()
    }

    /// The key of the lock.
    #[must_use]
    pub fn key(&self) -> &Key {
        &self.key
    }

    /// How the key is held.
    #[must_use]
    pub fn mode(&self) -> Mode {
        self.mode
    }

    /// The token. 0 is that of a degraded lease, which every guard refuses.
    #[must_use]
    pub fn token(&self) -> Token {
        self.token
    }
}

/// Checks the name of a realm or an engine.
pub(crate) fn check_name(of: &str, name: &str) -> Result<()> {
    let complaint = if name.is_empty() {
        format!("{of} must not be empty")
    } else if name.len() > MAX_REALM_BYTES {
        format!("{of} has at most {MAX_REALM_BYTES} bytes, this one has {}", name.len())
    } else if name.chars().any(char::is_control) {
        format!("{of} must not hold control characters: \"{}\"", name.escape_debug())
    } else {
        return Ok(());
    };
    Err(Error::new(ErrorKind::Invalid, complaint))
}

impl From<&Lease> for Stamp {
    fn from(lease: &Lease) -> Stamp {
        Stamp {
            engine: Cow::Borrowed(lease.engine()),
            realm: None,
            key: lease.key().clone(),
            mode: lease.mode(),
            token: lease.token(),
        }
    }
}

impl From<&Stamp> for Stamp {
    fn from(stamp: &Stamp) -> Stamp {
        stamp.clone()
    }
}

impl fmt::Display for Stamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\";engine=\"{}\"", self.token, Encoded(&self.engine))?;
        if let Some(realm) = &self.realm {
            write!(f, ";realm=\"{}\"", Encoded(realm))?;
        }
        write!(f, ";key=\"{}\";mode=", Encoded(self.key.as_str()))?;
        match self.mode {
            Mode::Exclusive => f.write_str("exclusive"),
            Mode::Shared => f.write_str("shared"),
            Mode::Permits { take, of } => write!(f, "permits;take={take};of={of}"),
        }
    }
}

/// A name inside the quotes of a structured string.
struct Encoded<'a>(&'a str);

impl fmt::Display for Encoded<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for byte in self.0.bytes() {
            match byte {
                // Quote and backslash too, though they could be escaped: a careless reader splits at quotes.
                b'%' | b'"' | b'\\' => write!(f, "%{byte:02X}")?,
                b' '..=b'~' => write!(f, "{}", char::from(byte))?,
                _ => write!(f, "%{byte:02X}")?,
            }
        }
        Ok(())
    }
}

impl FromStr for Stamp {
    type Err = Error;

    /// Reads the value of the header.
    ///
    /// # Errors
    /// `Invalid` for anything but one item with exactly the parameters that are known. A header that came
    /// twice, or was joined by a proxy, is refused.
    fn from_str(text: &str) -> Result<Stamp> {
        read(text).map_err(|what| {
            Error::new(ErrorKind::Invalid, format!("that is no fencing token: {what}"))
                .advice("send the text of the lease's stamp in one header Fencing-Token")
        })
    }
}

/// The longest header that is looked at: all names at their longest, each byte as three.
const MOST_BYTES: usize = 4096 + 1024;

fn read(text: &str) -> Result<Stamp, String> {
    if text.len() > MOST_BYTES {
        return Err(format!("it has {} bytes, more than {MOST_BYTES}", text.len()));
    }
    let mut rest = text.trim_matches(' ');
    let token = read_quoted(&mut rest)?;
    let mut found = BTreeMap::new();
    while !rest.is_empty() {
        let (name, value) = read_parameter(&mut rest)?;
        if !["engine", "realm", "key", "mode", "take", "of"].contains(&name) {
            return Err(format!("the parameter {} is not known", name.escape_debug()));
        }
        if found.insert(name, value).is_some() {
            return Err(format!("the parameter {name} comes twice"));
        }
    }
    let mode = mode_of(&found)?;
    let name = |of: &str| match found.get(of) {
        Some(Value::Quoted(text)) => decoded(text).map(Some),
        Some(Value::Bare(_)) => Err(format!("the parameter {of} must be quoted")),
        None => Ok(None),
    };
    let in_words = |error: Error| error.to_string();
    let token: Token = token.parse().map_err(in_words)?;
    let engine = name("engine")?.ok_or("the parameter engine is missing")?;
    let key = Key::new(name("key")?.ok_or("the parameter key is missing")?).map_err(in_words)?;
    let stamp = Stamp::new(engine, key, mode, token).map_err(in_words)?;
    match name("realm")? {
        Some(realm) => stamp.in_realm(realm).map_err(in_words),
        None => Ok(stamp),
    }
}

fn mode_of(found: &BTreeMap<&str, Value<'_>>) -> Result<Mode, &'static str> {
    let Some(Value::Bare(mode)) = found.get("mode") else {
        return Err("the parameter mode is missing, or quoted");
    };
    let number = |value: &Value<'_>| match value {
        Value::Bare(text) => text.parse().ok(),
        Value::Quoted(_) => None,
    };
    match (*mode, found.get("take").map(number), found.get("of").map(number)) {
        ("exclusive", None, None) => Ok(Mode::Exclusive),
        ("shared", None, None) => Ok(Mode::Shared),
        ("permits", Some(Some(take)), Some(Some(of))) => Ok(Mode::Permits { take, of }),
        ("permits", Some(_), Some(_)) => Err("take and of are no numbers"),
        _ => Err("the mode is not known, or take and of do not fit to it"),
    }
}

enum Value<'a> {
    Quoted(String),
    /// Letters and digits.
    Bare(&'a str),
}

/// Takes a structured string from the start of `rest`. Returns it without its quotes and escapes.
fn read_quoted(rest: &mut &str) -> Result<String, &'static str> {
    let mut text = String::new();
    let mut chars = rest.strip_prefix('"').ok_or("a quoted text is missing")?.chars();
    loop {
        match chars.next().ok_or("a quoted text does not end")? {
            '"' => break,
            '\\' => match chars.next() {
                Some(escaped @ ('"' | '\\')) => text.push(escaped),
                _ => return Err("only a quote and a backslash can be escaped"),
            },
            plain @ ' '..='~' => text.push(plain),
            _ => return Err("a quoted text holds what is not printable ASCII"),
        }
    }
    *rest = chars.as_str();
    Ok(text)
}

/// Takes `;name=value` from the start of `rest`.
fn read_parameter<'a>(rest: &mut &'a str) -> Result<(&'a str, Value<'a>), &'static str> {
    let parameter = rest.strip_prefix(';').ok_or("there is more than one item, or a ; is missing")?;
    let (name, value) =
        parameter.trim_start_matches(' ').split_once('=').ok_or("a parameter has no value")?;
    *rest = value.trim_start_matches(|c: char| c.is_ascii_alphanumeric());
    match &value[..value.len() - rest.len()] {
        "" if value.starts_with('"') => Ok((name, Value::Quoted(read_quoted(rest)?))),
        "" => Err("a parameter has no value"),
        bare => Ok((name, Value::Bare(bare))),
    }
}

fn decoded(text: &str) -> Result<String, String> {
    let (mut bytes, mut rest) = (Vec::with_capacity(text.len()), text);
    while let Some((plain, after)) = rest.split_once('%') {
        let (hex, after) = after.split_at_checked(2).ok_or("a % is not followed by two digits")?;
        // A sign is no digit.
        let byte = u8::from_str_radix(hex, 16).ok().filter(|_| !hex.starts_with('+'));
        bytes.extend(plain.bytes().chain([byte.ok_or("a % is not followed by two hexadecimal digits")?]));
        rest = after;
    }
    bytes.extend(rest.bytes());
    String::from_utf8(bytes).map_err(|_| "a name is no UTF-8".to_owned())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn stamp(key: &str, mode: Mode) -> Stamp {
        Stamp::new("redis", Key::new(key).unwrap(), mode, "1806848000000000003".parse().unwrap()).unwrap()
    }

    #[test]
    fn golden_headers() {
        let cases = [
            (
                stamp("orders/42", Mode::Exclusive),
                r#""1806848000000000003";engine="redis";key="orders/42";mode=exclusive"#,
            ),
            (
                stamp("über \"50 %\\\"", Mode::Shared).in_realm("eu-1").unwrap(),
                r#""1806848000000000003";engine="redis";realm="eu-1";key="%C3%BCber %2250 %25%5C%22";mode=shared"#,
            ),
            (
                stamp("k", Mode::Permits { take: 2, of: 5 }),
                r#""1806848000000000003";engine="redis";key="k";mode=permits;take=2;of=5"#,
            ),
        ];
        for (stamp, text) in cases {
            assert_eq!(stamp.to_string(), text);
            assert_eq!(text.parse::<Stamp>().unwrap(), stamp);
        }
    }

    #[test]
    fn other_writings_of_the_same_are_read() {
        let expected = stamp("a\"\\b", Mode::Exclusive);
        let text = r#" "1806848000000000003"; mode=exclusive;  key="a\"\\b";engine="r%65dis" "#;
        assert_eq!(text.parse::<Stamp>().unwrap(), expected);
    }

    #[test]
    fn what_is_no_stamp_is_refused() {
        let good = stamp("k", Mode::Exclusive).to_string();
        let bad = [
            String::new(),
            "7".to_owned(),
            "\"7\"".to_owned(),
            format!("{good}, {good}"),
            format!("{good};key=\"k\""),
            format!("{good};more=1"),
            format!("{good};take=1;of=2"),
            format!("{good};"),
            good.replace("18068", "-18068"),
            good.replace("1806848000000000003", "9223372036854775808"),
            good.replace("key=\"k\"", "key=k"),
            good.replace("key=\"k\"", "key=\"\""),
            good.replace("key=\"k\"", "key=\"%0A\""),
            good.replace("key=\"k\"", "key=\"%ff\""),
            good.replace("key=\"k\"", "key=\"%f\""),
            good.replace("key=\"k\"", "key=\"ü\""),
            good.replace("key=\"k\"", "key=\"a\\b\""),
            good.replace("mode=exclusive", "mode=\"exclusive\""),
            good.replace("mode=exclusive", "mode=permits"),
            good.replace("exclusive", "writer"),
            good.replace("engine=\"redis\"", "engine=\"\""),
            good.trim_end_matches(";mode=exclusive").to_owned(),
            format!("\"7\";engine=\"redis\";key=\"{}\";mode=exclusive", "k".repeat(6000)),
        ];
        for text in bad {
            let error = text.parse::<Stamp>().unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Invalid, "{text}");
        }
        assert!(stamp("k", Mode::Shared).in_realm("").is_err());
        assert!(stamp("k", Mode::Shared).in_realm("x".repeat(129)).is_err());
    }

    proptest! {
        #[test]
        fn what_is_written_is_read_as_the_same(key in "[^\\p{Cc}]{1,80}", realm in "[^\\p{Cc}]{1,20}", n in 0u64..1 << 63) {
            let token = n.to_string().parse().unwrap();
            let stamp = Stamp::new("x", Key::new(key).unwrap(), Mode::Shared, token).unwrap();
            let stamp = stamp.in_realm(realm).unwrap();
            let text = stamp.to_string();
            prop_assert!(text.bytes().all(|byte| (b' '..=b'~').contains(&byte)));
            prop_assert_eq!(text.parse::<Stamp>().unwrap(), stamp);
        }

        #[test]
        fn no_text_is_too_wild(text in ".{0,200}") {
            let _ = text.parse::<Stamp>();
        }
    }
}
