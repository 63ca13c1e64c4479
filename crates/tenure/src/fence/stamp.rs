//! A fencing token together with the identity of its lock, and the text form of both.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::{Key, Token};
use crate::contract::Mode;
use crate::primitives::election::Leadership;
use crate::primitives::lease::Lease;
use crate::primitives::once::JobRun;

/// The maximum length of a realm name or an engine name, in bytes.
pub const MAX_REALM_BYTES: usize = 128;

/// A fencing token together with its lock mode and the identity of its lock (engine, realm and key).
///
/// Create a stamp with `Stamp::from(&lease)`. Most fence methods also accept `&lease`, `&leadership` or `&run`. The
/// text form of a stamp is the value of the HTTP header `Fencing-Token`, which is a structured field item with
/// parameters (RFC 8941).
///
/// # Examples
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
/// In names, the characters `%`, `"` and `\` and all non-ASCII bytes are percent-encoded.
///
/// A stamp is not signed, so its sender can put any token in it. Accept stamps only from authenticated clients.
#[doc(alias = "fencing token")]
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Stamp {
    engine: Cow<'static, str>,
    realm: Option<String>,
    key: Key,
    mode: Mode,
    token: Token,
}

impl Stamp {
    /// Creates a stamp from its parts. If you have a [`Lease`], use `Stamp::from(&lease)` instead.
    ///
    /// # Errors
    /// `Invalid` if the engine name is empty, is longer than 128 bytes or contains a control character.
    pub fn new(engine: impl Into<Cow<'static, str>>, key: Key, mode: Mode, token: Token) -> Result<Stamp> {
        let engine = engine.into();
        check_name("the engine name", &engine)?;
        Ok(Stamp { engine, realm: None, key, mode, token })
    }

    /// Sets the realm, which names the deployment of the lock's store, such as `orders-redis`. See [one mark, one
    /// lock](crate::fence#one-mark-one-lock).
    ///
    /// # Errors
    /// `Invalid` if the name is empty, is longer than 128 bytes or contains a control character.
    #[doc(alias = "deployment", alias = "namespace")]
    pub fn in_realm(mut self, realm: impl Into<String>) -> Result<Stamp> {
        let realm = realm.into();
        check_name("the realm name", &realm)?;
        self.realm = Some(realm);
        Ok(self)
    }

    /// Returns the name of the engine, such as `redis`.
    #[must_use]
    pub fn engine(&self) -> &str {
        &self.engine
    }

    /// Returns the realm (deployment) of the lock, if one was named.
    #[must_use]
    pub fn realm(&self) -> Option<&str> {
        self.realm.as_deref()
    }

    /// Returns the key of the lock.
    #[must_use]
    pub fn key(&self) -> &Key {
        &self.key
    }

    /// Returns the mode in which the lock is held.
    #[must_use]
    pub fn mode(&self) -> Mode {
        self.mode
    }

    /// Returns the fencing token. A degraded lease has token 0, which every fence rejects.
    #[must_use]
    pub fn token(&self) -> Token {
        self.token
    }
}

/// Validates the name of an engine, a realm, a schema or a column. `subject` identifies the name in error messages.
pub(crate) fn check_name(subject: &str, name: &str) -> Result<()> {
    let problem = if name.is_empty() {
        format!("{subject} must not be empty")
    } else if name.len() > MAX_REALM_BYTES {
        format!("{subject} must be at most {MAX_REALM_BYTES} bytes long, but has {} bytes", name.len())
    } else if name.chars().any(char::is_control) {
        format!("{subject} must not contain control characters: \"{}\"", name.escape_debug())
    } else {
        return Ok(());
    };
    Err(Error::new(ErrorKind::Invalid, problem))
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

impl From<&Leadership> for Stamp {
    fn from(leadership: &Leadership) -> Stamp {
        leadership.lease().into()
    }
}

impl From<&JobRun> for Stamp {
    fn from(run: &JobRun) -> Stamp {
        run.lease().into()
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

/// Percent-encodes a name for use inside a quoted string of the header.
struct Encoded<'a>(&'a str);

impl fmt::Display for Encoded<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for byte in self.0.bytes() {
            match byte {
                // Quotes and backslashes could be escaped instead, but a naive parser would split the value at a quote.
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

    /// Parses the value of a `Fencing-Token` header.
    ///
    /// # Errors
    /// `Invalid` unless the text is a single item with only known parameters. Repeated headers that a proxy has joined
    /// are therefore rejected.
    fn from_str(text: &str) -> Result<Stamp> {
        read(text).map_err(|what| {
            Error::new(ErrorKind::Invalid, format!("invalid fencing token: {what}"))
                .advice("send the text form of the lease's stamp in a single Fencing-Token header")
        })
    }
}

/// The maximum length of a stamp's text. It allows for names of maximum length in which every byte is percent-encoded.
const MAX_STAMP_BYTES: usize = 4096 + 1024;

fn read(text: &str) -> Result<Stamp, String> {
    if text.len() > MAX_STAMP_BYTES {
        return Err(format!("it has {} bytes, but the limit is {MAX_STAMP_BYTES}", text.len()));
    }
    let mut rest = text.trim_matches(' ');
    let token = read_quoted(&mut rest)?;
    let mut parameters = BTreeMap::new();
    while !rest.is_empty() {
        let (name, value) = read_parameter(&mut rest)?;
        if !["engine", "realm", "key", "mode", "take", "of"].contains(&name) {
            return Err(format!("the parameter {} is unknown", name.escape_debug()));
        }
        if parameters.insert(name, value).is_some() {
            return Err(format!("the parameter {name} appears more than once"));
        }
    }
    let mode = read_mode(&parameters)?;
    let name = |of: &str| match parameters.get(of) {
        Some(Value::Quoted(text)) => percent_decode(text).map(Some),
        Some(Value::Bare(_)) => Err(format!("the parameter {of} must be quoted")),
        None => Ok(None),
    };
    let message_of = |error: Error| error.to_string();
    let token: Token = token.parse().map_err(message_of)?;
    let engine = name("engine")?.ok_or("the parameter engine is missing")?;
    let key = Key::new(name("key")?.ok_or("the parameter key is missing")?).map_err(message_of)?;
    let stamp = Stamp::new(engine, key, mode, token).map_err(message_of)?;
    match name("realm")? {
        Some(realm) => stamp.in_realm(realm).map_err(message_of),
        None => Ok(stamp),
    }
}

fn read_mode(parameters: &BTreeMap<&str, Value<'_>>) -> Result<Mode, &'static str> {
    let Some(Value::Bare(mode)) = parameters.get("mode") else {
        return Err("the parameter mode must be present and must not be quoted");
    };
    let number = |value: &Value<'_>| match value {
        Value::Bare(text) => text.parse().ok(),
        Value::Quoted(_) => None,
    };
    match (*mode, parameters.get("take").map(number), parameters.get("of").map(number)) {
        ("exclusive", None, None) => Ok(Mode::Exclusive),
        ("shared", None, None) => Ok(Mode::Shared),
        ("permits", Some(Some(take)), Some(Some(of))) => Ok(Mode::Permits { take, of }),
        ("permits", Some(_), Some(_)) => Err("the parameters take and of must be numbers"),
        _ => Err(
            "the mode must be exclusive, shared or permits, and only permits has the parameters take and of",
        ),
    }
}

enum Value<'a> {
    Quoted(String),
    /// An unquoted value, which consists of letters and digits.
    Bare(&'a str),
}

/// Consumes a quoted string from the start of `rest`, and returns it without quotes and escapes.
fn read_quoted(rest: &mut &str) -> Result<String, &'static str> {
    let mut text = String::new();
    let mut chars = rest.strip_prefix('"').ok_or("a quoted string is missing")?.chars();
    loop {
        match chars.next().ok_or("a quoted string has no closing quote")? {
            '"' => break,
            '\\' => match chars.next() {
                Some(escaped @ ('"' | '\\')) => text.push(escaped),
                _ => return Err("only a quote and a backslash can be escaped"),
            },
            plain @ ' '..='~' => text.push(plain),
            _ => return Err("a quoted string must contain only printable ASCII"),
        }
    }
    *rest = chars.as_str();
    Ok(text)
}

/// Consumes `;name=value` from the start of `rest`.
fn read_parameter<'a>(rest: &mut &'a str) -> Result<(&'a str, Value<'a>), &'static str> {
    let parameter = rest.strip_prefix(';').ok_or("there is more than one item, or a semicolon is missing")?;
    let (name, value) =
        parameter.trim_start_matches(' ').split_once('=').ok_or("a parameter has no value")?;
    *rest = value.trim_start_matches(|c: char| c.is_ascii_alphanumeric());
    match &value[..value.len() - rest.len()] {
        "" if value.starts_with('"') => Ok((name, Value::Quoted(read_quoted(rest)?))),
        "" => Err("a parameter has no value"),
        bare => Ok((name, Value::Bare(bare))),
    }
}

fn percent_decode(text: &str) -> Result<String, String> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some((plain, after)) = rest.split_once('%') {
        let (hex, after) = after.split_at_checked(2).ok_or("a % must be followed by two digits")?;
        let byte = match u8::from_str_radix(hex, 16) {
            // `from_str_radix` accepts a leading plus sign, which is not a digit.
            Ok(byte) if !hex.starts_with('+') => byte,
            _ => return Err("a % must be followed by two hexadecimal digits".to_owned()),
        };
        bytes.extend(plain.bytes());
        bytes.push(byte);
        rest = after;
    }
    bytes.extend(rest.bytes());
    String::from_utf8(bytes).map_err(|_| "a name is not valid UTF-8".to_owned())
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
    fn equivalent_spellings_are_accepted() {
        let expected = stamp("a\"\\b", Mode::Exclusive);
        let text = r#" "1806848000000000003"; mode=exclusive;  key="a\"\\b";engine="r%65dis" "#;
        assert_eq!(text.parse::<Stamp>().unwrap(), expected);
    }

    #[test]
    fn malformed_stamps_are_rejected() {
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
        fn stamps_round_trip(key in "[^\\p{Cc}]{1,80}", realm in "[^\\p{Cc}]{1,20}", n in 0u64..1 << 63) {
            let token = n.to_string().parse().unwrap();
            let stamp = Stamp::new("x", Key::new(key).unwrap(), Mode::Shared, token).unwrap();
            let stamp = stamp.in_realm(realm).unwrap();
            let text = stamp.to_string();
            prop_assert!(text.bytes().all(|byte| (b' '..=b'~').contains(&byte)));
            prop_assert_eq!(text.parse::<Stamp>().unwrap(), stamp);
        }

        #[test]
        fn parsing_never_panics(text in ".{0,200}") {
            let _ = text.parse::<Stamp>();
        }
    }
}
