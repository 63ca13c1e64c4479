//! Authenticates buyers by a signed name, and the operator by a bearer token.

use std::fmt::Write;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{HeaderMap, header};
use ring::hmac::{self, HMAC_SHA256, Key};

use super::extract::header_text;
use super::{Answer, Problem, Shared};
use crate::sale::Name;
use crate::{now_ms, utc};

/// An expiry beyond the year 5000 was meant in milliseconds, and would never pass.
const MAX_EXPIRY_SECONDS: i64 = 100_000_000_000;

/// The secrets for authentication.
#[derive(Clone)]
pub struct Secrets {
    /// The key that signs buyers' names. Without it any name is accepted, which is for development only.
    pub buyers: Option<String>,
    /// The operator's token. Without it any client is the operator, which is for development only.
    pub admin: Option<String>,
}

impl Secrets {
    /// Removes what files and `.env` loaders leave around a secret: a byte order mark, white space and a pair of
    /// quotes.
    #[must_use]
    pub fn unwrapped(secret: &str) -> &str {
        let secret = secret.trim().trim_start_matches('\u{feff}').trim();
        let unquoted =
            ['"', '\''].into_iter().find_map(|quote| secret.strip_prefix(quote)?.strip_suffix(quote));
        unquoted.map_or(secret, str::trim)
    }
}

impl std::fmt::Debug for Secrets {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Secrets(buyers: {}, admin: {})", self.buyers.is_some(), self.admin.is_some())
    }
}

/// Returns a buyer's `Authorization` header, `Buyer NAME:UNTIL:SIGNATURE`. `UNTIL` is in seconds since 1970, and the
/// signature is the HMAC-SHA-256 of `NAME:UNTIL` in hexadecimal digits.
#[must_use]
pub fn signed(secret: &str, buyer: &str, until: i64) -> String {
    let message = format!("{buyer}:{until}");
    let digest = hmac::sign(&key(secret), message.as_bytes());
    let mut header = format!("Buyer {message}:");
    for byte in digest.as_ref() {
        // Writing to a string cannot fail.
        let _ = write!(header, "{byte:02x}");
    }
    header
}

fn key(secret: &str) -> Key {
    Key::new(HMAC_SHA256, secret.as_bytes())
}

/// Returns the forms in which the other side may have read a secret, the most likely first.
fn spellings(secret: &str) -> Vec<&str> {
    let mut spellings = vec![Secrets::unwrapped(secret), secret.trim(), secret];
    spellings.dedup();
    spellings.retain(|spelling| !spelling.is_empty() || secret.is_empty());
    spellings
}

/// Checks credentials. Every comparison takes constant time.
pub(super) struct Verifier {
    buyer_keys: Option<Vec<Key>>,
    operator_tokens: Option<Vec<String>>,
}

impl Verifier {
    pub(super) fn new(secrets: &Secrets) -> Verifier {
        let owned = |token| spellings(token).into_iter().map(str::to_owned).collect();
        Verifier {
            buyer_keys: secrets
                .buyers
                .as_deref()
                .map(|secret| spellings(secret).into_iter().map(key).collect()),
            operator_tokens: secrets.admin.as_deref().map(owned),
        }
    }

    /// Whether any client can act as any buyer and as the operator.
    pub(super) fn trusts_everybody(&self) -> bool {
        self.buyer_keys.is_none() && self.operator_tokens.is_none()
    }

    /// Whether the request carries the operator's token. It is false if no token is configured.
    pub(super) fn has_operator_token(&self, headers: &HeaderMap) -> bool {
        let presented = credentials(headers, "Bearer").unwrap_or_default();
        if presented.is_empty() {
            // A crowd of anonymous readers must not cost two digests each.
            return self.operator_tokens.iter().flatten().any(String::is_empty);
        }
        self.operator_tokens.iter().flatten().any(|token| {
            let key = key(token);
            hmac::verify(&key, presented.as_bytes(), hmac::sign(&key, token.as_bytes()).as_ref()).is_ok()
        })
    }

    /// Returns the authenticated buyer.
    pub(super) fn buyer(&self, headers: &HeaderMap) -> Answer<Name> {
        if let Some(keys) = &self.buyer_keys {
            return verify_signed_name(keys, credentials(headers, "Buyer").unwrap_or_default());
        }
        match header_text(headers, "x-buyer") {
            "" => Err(Problem::unauthorized("the header X-Buyer must name the buyer")),
            name => name.parse().map_err(|error| Problem::invalid(format!("X-Buyer: {error}"))),
        }
    }
}

/// Returns the credentials of the `Authorization` header if it has this scheme, in any case.
fn credentials<'a>(headers: &'a HeaderMap, scheme: &str) -> Option<&'a str> {
    let (found, credentials) = header_text(headers, header::AUTHORIZATION).split_once(' ')?;
    found.eq_ignore_ascii_case(scheme).then(|| credentials.trim())
}

fn verify_signed_name(keys: &[Key], credentials: &str) -> Answer<Name> {
    let malformed =
        || Problem::unauthorized("a buyer must send the header Authorization: Buyer NAME:UNTIL:SIGNATURE");
    let (message, signature) = credentials.rsplit_once(':').ok_or_else(malformed)?;
    let (name, until) = message.rsplit_once(':').ok_or_else(malformed)?;
    let signature = decode_signature(signature);
    let is_signed_by =
        |key: &Key| signature.is_some_and(|bytes| hmac::verify(key, message.as_bytes(), &bytes).is_ok());
    if !keys.iter().any(is_signed_by) {
        return Err(Problem::unauthorized(
            "the signature does not match NAME:UNTIL and this service's secret",
        ));
    }
    match until.parse::<i64>() {
        Ok(MAX_EXPIRY_SECONDS..) | Err(_) => {
            Err(Problem::unauthorized("UNTIL must be in seconds since 1970"))
        }
        Ok(until) if until.saturating_mul(1000) > now_ms() => {
            name.parse().map_err(|error| Problem::invalid(format!("buyer: {error}")))
        }
        Ok(until) => Err(Problem::unauthorized(format!(
            "the signature was valid until {}",
            utc(until.saturating_mul(1000))
        ))),
    }
}

fn decode_signature(hex: &str) -> Option<[u8; 32]> {
    let hex: &[u8; 64] = hex.as_bytes().try_into().ok()?;
    // The digits are random, so branches on them would be mispredicted. Only letters have the bit 64.
    let is_valid = hex.iter().fold(true, |is_valid, digit| is_valid & digit.is_ascii_hexdigit());
    let value = |digit: u8| (digit & 0xf) + 9 * (digit >> 6);
    is_valid.then(|| std::array::from_fn(|index| value(hex[2 * index]) << 4 | value(hex[2 * index + 1])))
}

/// Proof that the operator sent the request.
pub(super) struct Operator;

impl FromRequestParts<Shared> for Operator {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, context: &Shared) -> Answer<Operator> {
        let verifier = &context.verifier;
        if verifier.operator_tokens.is_none() || verifier.has_operator_token(&parts.headers) {
            return Ok(Operator);
        }
        Err(Problem::unauthorized("the operator must send the header Authorization: Bearer TOKEN"))
    }
}

/// A buyer, who sees only their own orders, or the operator, who sees all.
pub(super) enum Caller {
    Buyer(Name),
    Operator,
}

impl FromRequestParts<Shared> for Caller {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, context: &Shared) -> Answer<Caller> {
        let claims_to_be_operator = match context.verifier.operator_tokens {
            Some(_) => credentials(&parts.headers, "Bearer").is_some(),
            None => !parts.headers.contains_key("x-buyer"),
        };
        if claims_to_be_operator {
            Operator::from_request_parts(parts, context).await.map(|Operator| Caller::Operator)
        } else {
            context.verifier.buyer(&parts.headers).map(Caller::Buyer)
        }
    }
}

#[cfg(test)]
mod tests {
    use axum::http::{HeaderValue, StatusCode};

    use super::*;

    fn verifier(secret: &str) -> Verifier {
        Verifier::new(&Secrets { buyers: Some(secret.to_owned()), admin: Some(secret.to_owned()) })
    }

    fn authorization(value: &str) -> HeaderMap {
        HeaderMap::from_iter([(header::AUTHORIZATION, HeaderValue::from_bytes(value.as_bytes()).unwrap())])
    }

    fn verified(secret: &str, header: &str) -> Answer<Name> {
        verifier(secret).buyer(&authorization(header))
    }

    #[test]
    fn a_signature_is_the_one_that_openssl_computes() {
        assert_eq!(
            signed("hush", "ann", 1),
            "Buyer ann:1:a24b958d88f3fc9df424312bccea01ea2183f67e1418aa41ceb83ad56453a0f6"
        );
    }

    #[test]
    fn only_complete_and_unexpired_signatures_are_accepted() {
        let soon = now_ms() / 1000 + 3600;
        let header = signed("secret", "ann", soon);
        assert_eq!(verified("secret", &header).unwrap().as_str(), "ann");
        assert_eq!(verified("secret", &header.replace("Buyer", "buyer")).unwrap().as_str(), "ann");
        let (start, digits) = header.split_at(header.len() - 64);
        assert!(verified("secret", &format!("{start}{}", digits.to_uppercase())).is_ok());
        for wrong in [
            // These characters have the same low bits as the digits that they replace.
            format!(
                "{start}{}",
                digits.replace('a', "q").replace('b', "r").replace('c', "s").replace('1', "!")
            ),
            signed("other", "ann", soon),
            signed("secret", "ann", soon - 7200),
            signed("secret", "ann:1", i64::MIN),
            header.replace("ann", "bob"),
            header[..header.len() - 2].to_owned(),
            format!("{}é", &header[..header.len() - 2]),
            format!("{header}00"),
            "Buyer ann".to_owned(),
            String::new(),
        ] {
            assert_eq!(verified("secret", &wrong).unwrap_err().status, StatusCode::UNAUTHORIZED, "{wrong}");
        }
        let rejected = verified("hush", &signed("hush", "Ann Lee", soon)).unwrap_err();
        assert_eq!(rejected.status, StatusCode::BAD_REQUEST);
        assert!(rejected.detail.contains("without blanks"), "{}", rejected.detail);
        let rejected = verified("hush", &signed("hush", "ann", 1_700_000_000)).unwrap_err();
        assert!(rejected.detail.contains("until 2023-11-14"), "{}", rejected.detail);
    }

    #[test]
    fn a_secret_works_with_or_without_what_a_file_left_around_it() {
        let soon = now_ms() / 1000 + 3600;
        for configured in ["hush", "hush\n", "\"hush\"", "'hush'\r\n", "\u{feff}hush", "\u{feff}\"hush\"\r\n"]
        {
            for used in ["hush", configured] {
                let header = signed(used, "auth0|5f7c:ann@example.com", soon);
                assert_eq!(verified(configured, &header).unwrap().as_str(), "auth0|5f7c:ann@example.com");
                for scheme in ["Bearer", "bearer", "BEARER "] {
                    let headers = authorization(&format!("{scheme} {}", used.trim()));
                    assert!(verifier(configured).has_operator_token(&headers), "{configured:?} {used:?}");
                }
            }
            assert!(!verifier(configured).has_operator_token(&authorization("Bearer hus")));
        }
        assert!(
            !verifier("\"\"").has_operator_token(&HeaderMap::new()),
            "quotes alone are not an empty token"
        );
        assert!(verified("\"\"", &signed("", "ann", soon)).is_err());
    }
}
