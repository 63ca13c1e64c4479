//! Engines that other crates add at run time.

use std::sync::Arc;

use futures_util::future::BoxFuture;

use super::{Opener, Row};
use crate::base::background::Background;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::guarantees::Guarantees;
use crate::base::unpoisoned::Mutex;
use crate::base::url::schemes::scheme;
use crate::contract::Engine;

/// Connects to the store that a URL names.
pub type Connect = for<'a> fn(&'a str, &'a Background) -> BoxFuture<'a, Result<Arc<dyn Engine>>>;

static REGISTERED: Mutex<Vec<&'static Row>> = Mutex::new(Vec::new());

/// Makes an engine of another crate available to [`connect`](crate::connect()), the [`Builder`](crate::Builder) and
/// [`known`](super::known), for the whole process.
///
/// `urls` lists the forms of the engine's URLs, each of which starts with a scheme and a colon. `guarantees` returns
/// its guarantees before anything is known about its store. Registering the same engine again has no effect.
///
/// # Errors
/// `Invalid` if a form has no scheme, or another engine already has that scheme.
///
/// # Examples
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> tenure::Result<()> {
/// use std::sync::Arc;
/// use tenure::engine::{self, Engine, memory::Memory};
///
/// engine::register(
///     &["scratch:"],
///     || Memory::new(&tenure::Background::on_this_runtime(1)).guarantees(),
///     |_url, background| Box::pin(async { Ok(Arc::new(Memory::new(background)) as Arc<dyn Engine>) }),
/// )?;
/// let tenure = tenure::connect("scratch:").await?;
/// # tenure.close().await }
/// ```
pub fn register(
    urls: &'static [&'static str],
    guarantees: fn() -> Guarantees,
    connect: Connect,
) -> Result<()> {
    let invalid = |what: String| Err(Error::new(ErrorKind::Invalid, what).operation("register"));
    if urls.is_empty() || urls.iter().any(|url| scheme(url).is_empty()) {
        return invalid(
            "an engine needs at least one URL form, and each must start with a scheme".to_owned(),
        );
    }
    let mut registered = REGISTERED.lock();
    if registered.iter().any(|row| row.urls == urls) {
        return Ok(());
    }
    let mut taken = super::ROWS.iter().chain(registered.iter().copied()).flat_map(|row| row.urls);
    if let Some(url) = taken.find(|taken| urls.iter().any(|url| scheme(url) == scheme(taken))) {
        return invalid(format!("another engine already has the scheme {}:", scheme(url)));
    }
    registered.push(Box::leak(Box::new(Row { urls, guarantees, open: Opener::External(connect) })));
    Ok(())
}

pub(super) fn registered() -> Vec<&'static Row> {
    REGISTERED.lock().clone()
}
