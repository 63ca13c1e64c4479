//! Keys, owner IDs and fencing tokens.

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use unicode_ident::{is_xid_continue, is_xid_start};

use super::error::{Error, ErrorKind, Result};
use super::url::redact;

mod token_conversions;

/// The maximum length of a key, in bytes.
pub const MAX_KEY_BYTES: usize = 1024;

/// The name of a lock: 1 to 1,024 bytes of UTF-8, without control characters.
///
/// Keys are case-sensitive and are compared byte by byte. They have no hierarchy, so `orders` and `orders/42` do not
/// block each other.
///
/// Every function that takes a name also takes a `Key`. Parse external input into a `Key` where it arrives, so that an
/// invalid name is rejected there and not when the lock is acquired.
///
/// # Examples
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> tenure::Result<()> {
/// # let tenure = tenure::connect("memory:").await?;
/// let account: tenure::Key = "account/7".parse()?;
/// let lease = tenure.mutex(&account).acquire().await?;
/// assert!("".parse::<tenure::Key>().is_err());
/// # drop(lease); tenure.close().await }
/// ```
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize), serde(try_from = "String"))]
pub struct Key(Arc<str>);

impl Key {
    /// Validates a name.
    ///
    /// # Errors
    /// `Invalid` if it is empty, longer than 1,024 bytes, or contains a control character.
    pub fn new(name: impl AsRef<str>) -> Result<Key> {
        let name = name.as_ref();
        let problem = if name.is_empty() {
            "a key must not be empty".to_owned()
        } else if name.len() > MAX_KEY_BYTES {
            format!("a key must be at most {MAX_KEY_BYTES} bytes long, but this one has {}", name.len())
        } else if name.chars().any(char::is_control) {
            format!("a key must not contain control characters: \"{}\"", printable(name).escape_debug())
        } else {
            return Ok(Key(name.into()));
        };
        Err(Error::new(ErrorKind::Invalid, problem))
    }

    /// Returns the name.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for Key {
    type Err = Error;

    fn from_str(name: &str) -> Result<Key> {
        Key::new(name)
    }
}

impl TryFrom<String> for Key {
    type Error = Error;

    fn try_from(name: String) -> Result<Key> {
        Key::new(name)
    }
}

impl TryFrom<&str> for Key {
    type Error = Error;

    fn try_from(name: &str) -> Result<Key> {
        Key::new(name)
    }
}

#[cfg(feature = "serde")]
impl serde::Serialize for Key {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.0)
    }
}

impl AsRef<str> for Key {
    fn as_ref(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.0)
    }
}

/// Quotes a name for a message, so that it can be pasted into a shell.
#[must_use]
pub fn quoted(key: &str) -> String {
    let key = &*printable(key);
    let is_visible = |(index, character): (usize, char)| {
        matches!(character, '\'' | '"' | '\\') || !needs_escape(index, character)
    };
    if key.char_indices().all(is_visible) {
        if !key.contains(['"', '$', '`', '\\', '!']) {
            return format!("\"{key}\"");
        }
        if !key.contains('\'') {
            return format!("'{key}'");
        }
    }
    let escaped = key.char_indices().map(|(index, character)| match character {
        '\'' | '\\' => format!("\\{character}"),
        character if is_visible((index, character)) => character.to_string(),
        character => match u32::from(character) {
            code @ ..0x10000 => format!("\\u{code:04x}"),
            code => format!("\\U{code:08x}"),
        },
    });
    format!("$'{}'", escaped.collect::<String>())
}

/// Escapes the characters that a terminal would interpret or hide, and quotes and backslashes.
#[must_use]
pub fn escape_controls(name: &str) -> String {
    let mut escaped = String::with_capacity(name.len());
    for (index, character) in name.char_indices() {
        if needs_escape(index, character) {
            escaped.extend(character.escape_debug());
        } else {
            escaped.push(character);
        }
    }
    escaped
}

/// Many scripts need combining marks, so one is escaped only at the start, where it would combine with other text.
fn needs_escape(index: usize, character: char) -> bool {
    // Of the characters that Rust escapes, only marks and joiners can continue an identifier but not start one.
    let is_joiner = matches!(character, '\u{200c}' | '\u{200d}');
    let is_mark = || is_xid_continue(character) && !is_xid_start(character) && !is_joiner;
    character.escape_debug().len() > 1 && !(index > 0 && is_mark())
}

/// Returns a key as it may appear in a message. If a store's URL was given in place of the key, its password is
/// omitted.
fn printable(key: &str) -> Cow<'_, str> {
    if redact::is_url_with_password(key) { redact::url(key).into() } else { key.into() }
}

/// The random 128-bit ID of one acquisition. It is written as 32 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Owner(u128);

impl Owner {
    /// Returns the owner with this ID.
    #[must_use]
    pub const fn from_id(id: u128) -> Owner {
        Owner(id)
    }

    /// Returns the ID.
    #[must_use]
    pub const fn id(self) -> u128 {
        self.0
    }
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Debug for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for Owner {
    type Err = Error;

    fn from_str(text: &str) -> Result<Owner> {
        let invalid = || Error::new(ErrorKind::Invalid, "an owner must be 32 hexadecimal digits");
        // `from_str_radix` would also accept a sign.
        if text.len() != 32 || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(invalid());
        }
        u128::from_str_radix(text, 16).map(Owner).map_err(|_| invalid())
    }
}

/// A fencing token: a number below 2^63 that increases with every acquisition of a key.
///
/// Send the token with every write to the protected resource. The resource should reject a token that is smaller than
/// one it has already seen. The [`fence`](crate::fence) module implements that check.
///
/// The token is `raw << 10 | turn`. `raw` comes from the store and is below 2^53. `turn` counts the local handoffs, in
/// which the tasks of one client use the same grant one after another. Tokens are written in decimal, and JSON carries
/// them as strings because a double cannot represent them.
///
/// # Conversions
///
/// | To and from | With | Feature |
/// | --- | --- | --- |
/// | Decimal text | `Display` and `FromStr` | |
/// | `u64`, `i64` | `From` and `TryFrom` | |
/// | A string in JSON and other formats | `Serialize` and `Deserialize`. A number is rejected, because it may have been rounded. | `serde` |
/// | A signed `BIGINT` column | `bind` and `get` of sqlx | `sqlx-postgres`, `sqlx-mysql` or `sqlx-sqlite` |
///
/// # Examples
/// ```
/// use tenure::Token;
///
/// let token: Token = "2051".parse()?;
/// assert_eq!(i64::from(token), 2051);
/// assert_eq!(Token::try_from(2051_u64)?, token);
/// assert!(Token::try_from(-1_i64).is_err());
/// # Ok::<(), tenure::Error>(())
/// ```
#[doc(alias("FencingToken", "Sequencer"))]
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Token(u64);

impl Token {
    /// The number of low bits that count local handoffs.
    pub const TURN_BITS: u32 = 10;
    /// The number of distinct tokens that one grant can yield.
    pub const TURNS: u64 = 1 << Token::TURN_BITS;
    /// The token of a degraded lease.
    pub(crate) const DEGRADED: Token = Token(0);
    /// The exclusive upper bound of a raw token.
    pub const RAW_END: u64 = 1 << 53;

    /// Combines a raw token and a turn. Returns `None` if either is out of range.
    #[must_use]
    pub const fn new(raw: u64, turn: u64) -> Option<Token> {
        if raw < Token::RAW_END && turn < Token::TURNS {
            Some(Token(raw << Token::TURN_BITS | turn))
        } else {
            None
        }
    }

    /// Returns the token as the number that a resource compares.
    #[must_use]
    pub const fn get(self) -> u64 {
        self.0
    }

    /// Returns the part of the token that comes from the store.
    #[must_use]
    pub const fn raw(self) -> u64 {
        self.0 >> Token::TURN_BITS
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

impl FromStr for Token {
    type Err = Error;

    fn from_str(text: &str) -> Result<Token> {
        // `parse` would also accept a sign.
        let is_decimal = text.bytes().all(|byte| byte.is_ascii_digit());
        match text.parse::<u64>() {
            Ok(number) if is_decimal && number < 1 << 63 => Ok(Token(number)),
            _ => Err(Error::new(ErrorKind::Invalid, "a token must be a decimal number below 2^63")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_checked_before_anything_is_sent() {
        assert!(Key::new("").unwrap_err().to_string().contains("must not be empty"));
        assert!(Key::new("x".repeat(1024)).is_ok());
        assert!(Key::new("x".repeat(1025)).unwrap_err().to_string().contains("1025"));
        let message = Key::new("a\u{7}b\nc").unwrap_err().to_string();
        assert!(message.contains("a\\u{7}b\\nc"), "{message}");
        assert_ne!(Key::new("a").unwrap(), Key::new("A").unwrap());
    }

    #[test]
    fn a_shell_parses_a_quoted_key_unchanged() {
        for key in
            ["orders/42", r"App\Jobs\Import", "o'brien", "$HOME `x` \"!\"", r#"it's \ "$x" !"#, "a\u{202e}b"]
        {
            let shown = quoted(key);
            // Bash decodes a Unicode escape only in a UTF-8 locale.
            let echo = std::process::Command::new("bash")
                .env("LC_ALL", "C.UTF-8")
                .args(["-c", &format!("printf %s {shown}")])
                .output();
            assert_eq!(String::from_utf8(echo.unwrap().stdout).unwrap(), key, "{shown}");
        }
        assert_eq!((quoted("a/b"), quoted("o'brien")), ("\"a/b\"".to_owned(), "\"o'brien\"".to_owned()));
    }

    #[test]
    fn golden_token_encoding() {
        let token = Token::new(1_764_500_000_000_000, 3).unwrap();
        assert_eq!(token.to_string(), "1806848000000000003");
        assert_eq!(token.raw(), 1_764_500_000_000_000);
        assert_eq!("1806848000000000003".parse::<Token>().unwrap(), token);
        assert_eq!(Token::new(Token::RAW_END - 1, Token::TURNS - 1).unwrap().get(), (1 << 63) - 1);
        assert!(Token::new(Token::RAW_END, 0).is_none());
        assert!(Token::new(1, Token::TURNS).is_none());
        assert!("+5".parse::<Token>().is_err());
        assert!((1u64 << 63).to_string().parse::<Token>().is_err());
    }

    #[test]
    fn golden_owner_encoding() {
        let owner = Owner::from_id(0xab);
        assert_eq!(owner.to_string(), "000000000000000000000000000000ab");
        assert_eq!(owner.to_string().parse::<Owner>().unwrap(), owner);
        assert!("ab".parse::<Owner>().is_err());
        assert!("+00000000000000000000000000000ab".parse::<Owner>().is_err());
    }
}
