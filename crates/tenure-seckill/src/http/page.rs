//! Serves a web page that needs no other resource.

use axum::http::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS};
use axum::response::{Html, IntoResponse, Response};

/// A page is one document, so that it also works below a proxy's path prefix.
pub(super) struct Page(String);

impl Page {
    pub(super) fn new(html: &str, style: &str, script: &str) -> Page {
        Page(html.replace("{{style}}", style).replace("{{script}}", script))
    }

    pub(super) fn respond(&self) -> Response {
        // Only the script and the style with this nonce take effect, whatever else may get into the page.
        let nonce = format!("{:032x}", rand::random::<u128>());
        let policy = format!(
            "default-src 'none'; script-src 'nonce-{nonce}'; style-src 'nonce-{nonce}'; connect-src 'self'; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
        );
        let headers = [
            (CONTENT_SECURITY_POLICY, policy.as_str()),
            (CACHE_CONTROL, "no-store"),
            (REFERRER_POLICY, "no-referrer"),
            (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        ];
        (headers, Html(self.0.replace("{{nonce}}", &nonce))).into_response()
    }
}
