//! The requests for the objects below one prefix of a bucket. Each method sends exactly one.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::Extensions;
use object_store::aws::{AmazonS3, AmazonS3Builder, Checksum};
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::path::Path;
use object_store::{
    ClientOptions, GetOptions, ObjectMeta, ObjectStore, ObjectStoreExt, PutMode, PutOptions, RetryConfig,
    UpdateVersion,
};

use super::connector::{Connector, MAX_REPLY_BYTES, Outcome, describe};
use super::credentials::CredentialCache;
use super::reply::{Action, Attempt, Reply};
use super::url::S3Url;
use crate::base::background::Background;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::url::parse::invalid;
use crate::engine::cas::{Cell, Reading, Version};

const PAGE_SIZE: usize = 100;
/// The pause after a write that overlapped with another one.
const CONFLICT_PAUSE: Duration = Duration::from_millis(50);
/// The pause after a throttled write, unless the store asks for another.
const THROTTLE_PAUSE: Duration = Duration::from_millis(500);

/// The reply to a conditional write.
pub(super) enum Put {
    Stored {
        version: Version,
        time: Option<Duration>,
    },
    /// The object exists, or has another version.
    ConditionFailed,
    /// The object is missing, another write interfered, or the store is throttling.
    Undecided {
        pause: Duration,
    },
}

/// How the writes for a store differ from those for Amazon, which are the default.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Dialect {
    /// Ceph RGW sends an ETag with quotes, but some releases match it only without them.
    pub(super) unquotes_etag: bool,
    /// Amazon demands a checksum in a bucket with Object Lock, but another store may reject the header.
    pub(super) omits_checksum: bool,
}

pub(super) struct Bucket {
    pub(super) name: String,
    /// It is empty, or ends with a slash.
    pub(super) prefix: String,
    pub(super) background: Background,
    region: String,
    client: AmazonS3,
    client_without_checksum: AmazonS3,
    requests_encryption: bool,
    credentials: Arc<CredentialCache>,
}

impl Bucket {
    /// `bucket_url` is the URL that precedes the names of the objects.
    pub(super) fn new(
        url: &S3Url,
        bucket_url: String,
        region: String,
        connector: Connector,
        credentials: CredentialCache,
        background: &Background,
    ) -> Result<Bucket> {
        let credentials = Arc::new(credentials);
        let mut builder = AmazonS3Builder::new()
            .with_bucket_name(&url.bucket)
            .with_region(&region)
            .with_endpoint(bucket_url)
            // This makes the library use the endpoint unchanged, wherever it has the bucket.
            .with_virtual_hosted_style_request(true)
            .with_credentials(credentials.clone())
            .with_http_connector(connector)
            .with_client_options(ClientOptions::new().with_default_content_type("application/json"))
            // A retry of a write that has succeeded would be rejected, and would hide that success.
            .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() })
            .with_disable_bulk_delete(true);
        if let Some(encryption) = &url.encryption {
            builder = encryption.configure(builder).map_err(|error| internal(&error))?;
        }
        let build = |builder: AmazonS3Builder| builder.build().map_err(|error| internal(&error));
        Ok(Bucket {
            name: url.bucket.clone(),
            prefix: url.prefix.clone(),
            background: background.clone(),
            region,
            client: build(builder.clone().with_checksum_algorithm(Checksum::SHA256))?,
            client_without_checksum: build(builder)?,
            requests_encryption: url.encryption.is_some(),
            credentials,
        })
    }

    pub(super) async fn get(&self, name: &str) -> Result<Reading> {
        let path = self.path(name)?;
        let (result, reply) = send(|extensions| self.download(&path, extensions)).await?;
        let cell = match result {
            Ok((metadata, body)) => {
                let mut cell = Cell::new(version(metadata.e_tag)?, Some(body.to_vec()));
                cell.created_at = metadata.last_modified.timestamp().try_into().ok().map(Duration::from_secs);
                Some(cell)
            }
            // A missing bucket and a server that is not S3 also answer 404.
            Err(_) if reply.code == "NoSuchKey" => None,
            Err(_) if reply.status.is_success() && reply.is_too_large => {
                let what =
                    format!("the object {path} is not a lock: it has more than {MAX_REPLY_BYTES} bytes");
                return Err(Error::new(ErrorKind::NotALock, what).advice("choose another key or prefix"));
            }
            Err(error) => return Err(self.explain(Action::Read, path.as_ref(), &reply, &error).surely()),
        };
        Ok(Reading::new(cell, reply.time()?))
    }

    /// Returns an object's metadata and its content.
    async fn download(
        &self,
        path: &Path,
        extensions: Extensions,
    ) -> object_store::Result<(ObjectMeta, Bytes)> {
        let object = self.client.get_opts(path, GetOptions { extensions, ..GetOptions::default() }).await?;
        Ok((object.meta.clone(), object.bytes().await?))
    }

    /// Replaces an object if it has the `expected` version, or creates it if none is expected and it does not exist.
    pub(super) async fn put(
        &self,
        name: &str,
        expected: Option<&Version>,
        body: &str,
        dialect: Dialect,
    ) -> Result<Put> {
        let path = self.path(name)?;
        let mode = match expected {
            None => PutMode::Create,
            Some(version) => {
                PutMode::Update(UpdateVersion { e_tag: Some(etag(version, dialect)?), version: None })
            }
        };
        let client = if dialect.omits_checksum { &self.client_without_checksum } else { &self.client };
        let upload = |extensions| {
            let options = PutOptions { mode, extensions, ..PutOptions::default() };
            client.put_opts(&path, body.to_owned().into(), options)
        };
        let (result, reply) = send(upload).await?;
        let error = match result {
            Ok(_) if self.requests_encryption && !reply.is_encrypted => {
                let what = "the store did not confirm the encryption that sse in the URL requests";
                let advice = "enable server-side encryption in the store, or remove that parameter";
                return Err(Error::new(ErrorKind::Unsupported, what).advice(advice).maybe());
            }
            Ok(stored) => {
                return Ok(Put::Stored {
                    version: version(stored.e_tag).map_err(Error::maybe)?,
                    time: reply.date,
                });
            }
            Err(error) => error,
        };
        let pause = match reply.status.as_u16() {
            304 | 412 => return Ok(Put::ConditionFailed),
            404 if expected.is_some() && reply.code != "NoSuchBucket" => Duration::ZERO,
            409 => CONFLICT_PAUSE,
            _ if reply.is_throttled() => reply.retry_after.unwrap_or_default().max(THROTTLE_PAUSE),
            _ => return Err(self.explain(Action::Write, path.as_ref(), &reply, &error)),
        };
        Ok(Put::Undecided { pause })
    }

    /// Returns the names of one page of the objects that are small enough to be locks, and the token of the next page.
    pub(super) async fn list(&self, page_token: Option<String>) -> Result<(Vec<String>, Option<String>)> {
        let list = |extensions| {
            let options = PaginatedListOptions {
                delimiter: Some("/".into()),
                max_keys: Some(PAGE_SIZE),
                page_token,
                extensions,
                ..PaginatedListOptions::default()
            };
            self.client
                .list_paginated(Some(self.prefix.as_str()).filter(|prefix| !prefix.is_empty()), options)
        };
        let (result, reply) = send(list).await?;
        let page =
            result.map_err(|error| self.explain(Action::List, &self.prefix, &reply, &error).surely())?;
        let names = (page.result.objects.iter())
            .filter(|object| object.size <= MAX_REPLY_BYTES as u64)
            .filter_map(|object| object.location.as_ref().strip_prefix(&self.prefix).map(str::to_owned));
        // Some stores end their last page with an empty token.
        Ok((names.collect(), page.page_token.filter(|token| !token.is_empty())))
    }

    pub(super) async fn delete(&self, name: &str) -> Result<()> {
        let path = self.path(name)?;
        // The library passes no extension with this request, so only its own error is known.
        match self.client.delete(&path).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(
                object_store::Error::PermissionDenied { .. } | object_store::Error::Unauthenticated { .. },
            ) => Err(Error::new(ErrorKind::Denied, "the store denied the deletion")
                .advice(format!("allow s3:DeleteObject on {}/{path}", self.name))),
            Err(_) => {
                Err(Error::new(ErrorKind::Unavailable, "the store did not confirm the deletion").maybe())
            }
        }
    }

    fn path(&self, name: &str) -> Result<Path> {
        Path::parse(format!("{}{name}", self.prefix))
            .map_err(|_| invalid("the name of the object is malformed"))
    }

    fn explain(&self, action: Action, object: &str, reply: &Reply, error: &object_store::Error) -> Error {
        if reply.status.is_success() {
            let what = format!("the server's reply cannot be understood: {}", describe(error));
            let advice = if matches!(action, Action::List) {
                // The library rejects a whole page for one name that is not a valid path.
                "check that the endpoint is an S3 API, and use a prefix under which only Tenure stores objects"
            } else {
                "check that the endpoint is an S3 API"
            };
            return Error::new(ErrorKind::Unavailable, what).advice(advice).maybe();
        }
        let wall_clock = self.background.since_1970();
        let error =
            reply.error(&Attempt { action, bucket: &self.name, object, region: &self.region, wall_clock });
        if reply.rejects_credentials() { self.credentials.on_rejected(error) } else { error }
    }
}

/// Runs one call of the library, and returns its result together with the reply. An error means that there was none.
async fn send<T, F>(call: impl FnOnce(Extensions) -> F) -> Result<(object_store::Result<T>, Reply)>
where
    F: Future<Output = object_store::Result<T>>,
{
    let outcome = Outcome::default();
    let mut extensions = Extensions::new();
    extensions.insert(outcome.clone());
    let result = call(extensions).await;
    match (outcome.get(), result) {
        (Some(reply), result) => Ok((result, reply?)),
        (None, Err(error)) => Err(internal(&error)),
        (None, Ok(_)) => Err(Error::new(ErrorKind::Internal, "the reply was not recorded").maybe()),
    }
}

fn version(etag: Option<String>) -> Result<Version> {
    etag.filter(|etag| !etag.is_empty()).map(Version::new).ok_or_else(|| {
        Error::new(ErrorKind::Unsupported, "the server's reply has no ETag header")
            .advice("check that the endpoint is an S3 API, and that no proxy removes the header")
    })
}

fn etag(version: &Version, dialect: Dialect) -> Result<String> {
    let header = http::HeaderValue::from_bytes(version.as_bytes()).ok();
    let etag = header.and_then(|header| header.to_str().ok().map(str::to_owned));
    let etag = etag.ok_or_else(|| invalid("the expected version is not an ETag"))?;
    Ok(if dialect.unquotes_etag { etag.trim_matches('"').to_owned() } else { etag })
}

fn internal(error: &object_store::Error) -> Error {
    Error::new(ErrorKind::Internal, format!("the request cannot be prepared: {}", describe(error)))
}
