//! The engine for Amazon S3 and compatible stores: `s3://BUCKET/PREFIX`.
//!
//! Each key is one small object, which clients change with conditional writes. The [`cas`](super::cas) engine adds
//! expiry, fencing tokens and run records. Credentials, the region and the endpoint are found as the AWS tools find
//! them.
//!
//! | Parameter | Meaning |
//! | --- | --- |
//! | `endpoint` | The URL of a compatible store, such as `http://127.0.0.1:9000` |
//! | `region` | The bucket's region |
//! | `profile` | The profile of the AWS configuration files |
//! | `addressing` | Whether the bucket is part of the `path`, or of the host name (`virtual`) |
//! | `sse`, `sse_kms_key_id` | The server-side encryption that each write requests |
//! | `ca`, `cert`, `key`, `verify`, `sslmode` | The TLS settings |
//! | `prefix`, `ttl`, `max_ttl`, `timeout`, `skew` | The [options](super::cas::Options) of all such engines |
//!
//! The page `docs/engines/s3.md` in the repository has the permissions, costs and failure modes.
//!
//! # Examples
//! ```no_run
//! # async fn example() -> tenure::Result<()> {
//! let tenure = tenure::connect("s3://my-bucket/locks?region=eu-west-1").await?;
//! let lease = tenure.mutex("nightly-report").acquire().await?;
//! println!("fencing token {}", lease.token());
//! # tenure.close().await }
//! ```

mod bucket;
mod chain;
mod config;
mod connector;
mod credentials;
mod encryption;
mod endpoint;
mod pool;
mod probe;
mod process;
mod reply;
mod store;
mod tls;
mod url;

use std::sync::Arc;
use std::time::Duration;

pub use self::store::S3Store;
use self::url::S3Url;
use super::cas::{CasEngine, Profile};
use crate::base::background::Background;
use crate::base::error::{Error, Result};
use crate::base::guarantees::Guarantees;
use crate::contract::Engine;
use crate::engine_common::settings::Settings;

const ENGINE: &str = "s3";
pub(crate) const URLS: &[&str] = &["s3://BUCKET[/PREFIX]"];
const MIN_TTL: Duration = Duration::from_secs(10);
/// The store's clock is the `Date` header, which counts whole seconds.
const TICK: Duration = Duration::from_secs(1);
const PROFILE: Profile =
    Profile { exclusion: EXCLUSION, dates_latest_write: true, ..Profile::new(ENGINE, MIN_TTL, TICK) };
const EXCLUSION: &str = "a lock's record is deleted, edited or rolled back while it is held; the clocks of \
                         the store, or of a proxy in front of it, differ or step by more than `skew`; two \
                         copies of the store both accept writes; the store accepts two concurrent creates of \
                         one object, as MinIO does with several server pools; the store ignores conditions, \
                         as some MinIO releases do without a read quorum";

pub(crate) fn guarantees() -> Guarantees {
    PROFILE.guarantees()
}

pub(crate) async fn open_with(
    url: &str,
    settings: &Settings,
    background: &Background,
) -> Result<Arc<dyn Engine>> {
    let url = S3Url::parse(url).map_err(with_connect_context)?;
    let options = url.options.clone();
    let connect = {
        let (settings, background) = (settings.clone(), background.clone());
        async move {
            let store = S3Store::new(&url, &settings, &background).await?;
            store.check().await?;
            Ok(store)
        }
    };
    let engine = CasEngine::connect(connect, options, background).await.map_err(with_connect_context)?;
    Ok(Arc::new(engine))
}

fn with_connect_context(error: Error) -> Error {
    error.operation("connect").engine(ENGINE)
}
