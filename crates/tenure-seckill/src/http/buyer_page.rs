//! The buyer's page. It has no login, so only a node that trusts every client serves it.

use std::sync::LazyLock;

use axum::response::Response;

use super::page::Page;

static PAGE: LazyLock<Page> = LazyLock::new(|| {
    let style = concat!(include_str!("dashboard/style.css"), include_str!("buyer_page/style.css"));
    Page::new(include_str!("buyer_page/page.html"), style, include_str!("buyer_page/client.js"))
});

pub(super) async fn page() -> Response {
    PAGE.respond()
}
