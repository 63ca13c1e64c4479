//! The parts of a reply on which decisions depend, and the explanation of a failure. This module does no I/O.

use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use http::{Response, StatusCode};

use super::config::is_region;
use crate::base::callback_text::one_line;
use crate::base::error::{Error, ErrorKind, Result};

/// The error codes with which a store rejects the credentials themselves.
const REJECTED_CREDENTIALS: [&str; 6] = [
    "InvalidAccessKeyId",
    "SignatureDoesNotMatch",
    "ExpiredToken",
    "InvalidToken",
    "InvalidTokenId",
    "TokenRefreshRequired",
];

#[derive(Clone, Debug)]
pub(super) struct Reply {
    pub(super) status: StatusCode,
    /// The `Date` header, as the time since the Unix epoch.
    pub(super) date: Option<Duration>,
    pub(super) retry_after: Option<Duration>,
    /// Whether the body was too large to be read.
    pub(super) is_too_large: bool,
    /// Whether the store confirms that it has encrypted the object.
    pub(super) is_encrypted: bool,
    /// The S3 error code. It is empty after a success, and if the server does not speak S3.
    pub(super) code: String,
    message: String,
    /// The bucket's region, if the store names it.
    region: Option<String>,
}

/// What a request does, which determines the permissions that it needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Read,
    Write,
    List,
}

/// What an explanation must know about the request.
pub(super) struct Attempt<'a> {
    pub(super) action: Action,
    pub(super) bucket: &'a str,
    /// The object's full name, or the prefix of a listing.
    pub(super) object: &'a str,
    pub(super) region: &'a str,
    /// The client's time, with which the request was signed.
    pub(super) wall_clock: Duration,
}

impl Reply {
    pub(super) fn of(response: &Response<Option<Bytes>>) -> Reply {
        let header = |name: &str| response.headers().get(name)?.to_str().ok();
        let status = response.status();
        let document = response.body().as_deref().filter(|_| !status.is_success());
        let document = String::from_utf8_lossy(document.unwrap_or_default());
        let region =
            header("x-amz-bucket-region").map(str::to_owned).or_else(|| element(&document, "Region"));
        let date = header("date").and_then(|date| httpdate::parse_http_date(date).ok());
        Reply {
            status,
            date: date.and_then(|date| date.duration_since(UNIX_EPOCH).ok()),
            retry_after: header("retry-after").and_then(|text| text.parse().ok()).map(Duration::from_secs),
            is_too_large: response.body().is_none(),
            is_encrypted: header("x-amz-server-side-encryption").is_some(),
            code: element(&document, "Code").unwrap_or_default(),
            message: element(&document, "Message").unwrap_or_default(),
            region: region.filter(|region| is_region(region)),
        }
    }

    /// Returns the store's time, without which the engine cannot work.
    pub(super) fn time(&self) -> Result<Duration> {
        self.date.ok_or_else(|| {
            Error::new(ErrorKind::Unsupported, "the store's reply has no valid Date header").advice(
                "locks expire by that clock, so a proxy in front of the store must pass the header on",
            )
        })
    }

    pub(super) fn is_throttled(&self) -> bool {
        // MinIO has the variants `SlowDownRead` and `SlowDownWrite`.
        self.status == StatusCode::TOO_MANY_REQUESTS || self.code.starts_with("SlowDown")
    }

    pub(super) fn rejects_credentials(&self) -> bool {
        REJECTED_CREDENTIALS.contains(&self.code.as_str())
    }

    /// Explains a reply that is not a success.
    pub(super) fn error(&self, attempt: &Attempt<'_>) -> Error {
        let Attempt { bucket, region, .. } = attempt;
        if let Some(actual) =
            self.region.as_ref().filter(|actual| actual != region && self.may_be_misrouted())
        {
            let what = format!("the bucket {bucket} is in the region {actual}, but the client uses {region}");
            return Error::new(ErrorKind::Invalid, what).advice(format!("set region={actual} in the URL"));
        }
        match (self.status.as_u16(), self.code.as_str()) {
            (_, "NoSuchBucket") => {
                Error::new(ErrorKind::Invalid, format!("the bucket {bucket} does not exist"))
                    .advice("create it, or correct the bucket or the endpoint in the URL")
            }
            (_, "RequestTimeTooSkewed") => self.skewed_clock(attempt.wall_clock),
            (_, code) if self.rejects_credentials() => Error::new(
                ErrorKind::Denied,
                format!("the store rejected the credentials ({code})"),
            )
            .advice(
                "check the access key, its secret and the session token, and renew them if they have expired",
            ),
            (_, "InvalidObjectState") => {
                Error::new(ErrorKind::NotALock, format!("the object {} is archived", attempt.object))
                    .advice("choose another key, or delete the object and exclude locks from archiving rules")
            }
            _ if self.is_throttled() => Error::new(ErrorKind::Unavailable, self.summary())
                .advice("the store is throttling requests, so use fewer keys or waiters"),
            (401 | 403, _) => self.denial(attempt),
            (300..=399, _) => Error::new(ErrorKind::Invalid, self.summary())
                .advice("redirects are not followed, so set the bucket's own region or endpoint in the URL"),
            (501, _) if attempt.action == Action::Write => Error::new(ErrorKind::Unsupported, self.summary())
                .advice("the store must support conditional writes with If-Match and If-None-Match, and sse if the URL has it"),
            (507, _) | (_, "XMinioAdminBucketQuotaExceeded" | "QuotaExceeded") => {
                Error::new(ErrorKind::Full, self.summary()).advice("free some space in the store")
            }
            (408 | 500.., _) | (_, "RequestTimeout") => {
                Error::new(ErrorKind::Unavailable, self.summary()).maybe()
            }
            // A load balancer may answer like this for a moment, so it is not treated as a permanent error.
            (_, "") => Error::new(ErrorKind::Unavailable, self.summary())
                .advice("this is not an S3 reply, so check the endpoint's scheme, host and port"),
            _ => Error::new(ErrorKind::Invalid, self.summary()),
        }
    }

    /// Whether this is how stores answer a request for the wrong region.
    fn may_be_misrouted(&self) -> bool {
        self.status.is_redirection()
            || ["AuthorizationHeaderMalformed", "IllegalLocationConstraintException"]
                .contains(&self.code.as_str())
    }

    fn skewed_clock(&self, wall_clock: Duration) -> Error {
        let difference = match self.date {
            Some(date) if date > wall_clock => format!("is {} s behind", (date - wall_clock).as_secs()),
            Some(date) => format!("is {} s ahead of", (wall_clock - date).as_secs()),
            None => "differs too much from".to_owned(),
        };
        let what =
            format!("the store rejected the signature, because this machine's clock {difference} its own");
        Error::new(ErrorKind::Denied, what).advice("synchronize the clocks, for example with NTP")
    }

    fn denial(&self, attempt: &Attempt<'_>) -> Error {
        let Attempt { action, bucket, object, .. } = attempt;
        let advice = match action {
            Action::Read => format!(
                "allow s3:GetObject on {bucket}/{object} and s3:ListBucket on {bucket}; without s3:ListBucket, S3 \
                 answers 403 for an object that does not exist yet"
            ),
            Action::Write => format!(
                "allow s3:PutObject and s3:GetObject on {bucket}/{object}; if the bucket's policy demands an \
                 encryption header, set sse in the URL"
            ),
            Action::List => format!("allow s3:ListBucket on {bucket}"),
        };
        Error::new(ErrorKind::Denied, self.summary()).advice(advice)
    }

    fn summary(&self) -> String {
        let Reply { status, code, message, .. } = self;
        match (code.as_str(), message.trim_end_matches('.')) {
            ("", _) => format!("the server answered {status}"),
            (code, "") => format!("the store answered {} {code}", status.as_u16()),
            (code, message) => format!("the store answered {} {code} ({message})", status.as_u16()),
        }
    }
}

/// Returns the text of an element of an S3 error, which is a flat XML document.
fn element(document: &str, name: &str) -> Option<String> {
    let (_, rest) = document.split_once(&format!("<{name}>"))?;
    let (text, _) = rest.split_once('<')?;
    let entities = [("&quot;", "\""), ("&#34;", "\""), ("&apos;", "'"), ("&#39;", "'"), ("&amp;", "&")];
    Some(entities.iter().fold(one_line(text), |text, (entity, character)| text.replace(entity, character)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn explain(status: u16, body: &str, action: Action) -> Error {
        let response = Response::builder().status(status).header("date", "Thu, 01 Jan 1970 01:00:00 GMT");
        let response = response.body(Some(Bytes::from(body.to_owned()))).unwrap();
        let wall_clock = Duration::from_secs(600);
        Reply::of(&response).error(&Attempt { action, bucket: "b", object: "p/k", region: "r-1", wall_clock })
    }

    #[test]
    fn each_failure_says_what_to_do() {
        for (status, code, more, kind, expected) in [
            (404, "NoSuchBucket", "", ErrorKind::Invalid, "the bucket b does not exist; create it"),
            (403, "AccessDenied", "<Region>r-2</Region>", ErrorKind::Denied, "s3:ListBucket on b"),
            (
                400,
                "AuthorizationHeaderMalformed",
                "<Region>r-2</Region>",
                ErrorKind::Invalid,
                "set region=r-2",
            ),
            (301, "PermanentRedirect", "", ErrorKind::Invalid, "own region or endpoint"),
            (403, "RequestTimeTooSkewed", "", ErrorKind::Denied, "is 3000 s behind"),
            (400, "ExpiredToken", "", ErrorKind::Denied, "renew them"),
            (403, "InvalidObjectState", "", ErrorKind::NotALock, "p/k is archived"),
            (503, "SlowDown", "", ErrorKind::Unavailable, "throttling"),
            (400, "InvalidRequest", "<Message>a &#39;b&#39;\n.</Message>", ErrorKind::Invalid, "(a 'b' )"),
        ] {
            let error = explain(status, &format!("<Error><Code>{code}</Code>{more}</Error>"), Action::Read);
            assert!(error.kind() == kind && error.to_string().contains(expected), "{error:?}");
        }
        assert!(explain(404, "<html>", Action::Read).to_string().contains("not an S3 reply"));
    }

    #[test]
    fn only_a_server_error_or_a_timeout_leaves_a_write_in_doubt() {
        for (status, is_in_doubt) in
            [(400, false), (403, false), (408, true), (500, true), (501, false), (504, true)]
        {
            assert_eq!(explain(status, "", Action::Write).may_have_taken_effect(), is_in_doubt, "{status}");
        }
    }
}
