//! The bucket as a [`CellStore`].

use std::fmt;
use std::time::Duration;

use async_trait::async_trait;
use tokio::sync::OnceCell;

use super::bucket::{Bucket, Dialect, Put};
use super::chain::{Chain, instance_region};
use super::config::AwsConfig;
use super::connector::Connector;
use super::credentials::{CredentialCache, Origin};
use super::endpoint::{Endpoint, Variant};
use super::probe::Probe;
use super::url::S3Url;
use super::{PROFILE, tls, with_connect_context};
use crate::base::background::Background;
use crate::base::callback::Isolation;
use crate::base::error::{ErrorKind, Result};
use crate::base::url::redact::Redactor;
use crate::contract::Cursor;
use crate::engine::cas::{CellStore, Profile, Reading, Write, Written};
use crate::engine_common::settings::Settings;

/// The region that the AWS tools use for S3 if none is configured. Most compatible stores accept it.
const DEFAULT_REGION: &str = "us-east-1";

/// The objects below one prefix of a bucket, as a [`CellStore`]. Tools use it to examine a deployment.
pub struct S3Store {
    bucket: Bucket,
    endpoint: Endpoint,
    timeout: Duration,
    /// It is set once the store has passed the check of its writes. No lock is written before then.
    dialect: OnceCell<Dialect>,
}

impl S3Store {
    /// Reads the settings and fetches the credentials. It sends no request to the store.
    ///
    /// # Errors
    /// - `Invalid` if the URL or the AWS configuration is malformed.
    /// - `Denied` if no credentials are found.
    /// - `Unavailable` if their source fails.
    pub async fn open(url: &str, background: &Background) -> Result<S3Store> {
        let store = async { S3Store::new(&S3Url::parse(url)?, &Settings::default(), background).await };
        store.await.map_err(|error| Redactor::new(url).error(with_connect_context(error)))
    }

    pub(super) async fn new(url: &S3Url, settings: &Settings, background: &Background) -> Result<S3Store> {
        let config = AwsConfig::load(url).await?;
        let custom = config.endpoint().as_ref().map(Endpoint::custom).transpose()?;
        let is_encrypted = custom.as_ref().is_none_or(Endpoint::is_encrypted);
        let tls = tls::config(&url.generic, settings, config.ca_bundle(), is_encrypted)?;
        let timeout = url.options.timeout;
        let connector = Connector::new(tls, timeout);

        let mut region = config.region()?;
        // The instance's region says nothing about another store, and asking for it is slow outside EC2.
        if region.is_none() && custom.is_none() {
            region = instance_region(&connector).await;
        }
        let region = region.unwrap_or_else(|| DEFAULT_REGION.to_owned());
        let variant = Variant { is_fips: config.uses_fips(), is_dual_stack: config.uses_dual_stack() };
        let endpoint = custom.unwrap_or_else(|| Endpoint::of_region(&region, variant));
        let bucket_url = endpoint.bucket_url(&url.bucket, url.addressing)?;

        let origin = settings.credentials(&url.generic).map_or_else(
            || {
                let chain = Chain {
                    connector: connector.clone(),
                    region: region.clone(),
                    variant,
                    profile: config.profile().to_owned(),
                    is_profile_only: url.parameter("profile").is_some(),
                };
                Origin::Aws(chain, Isolation::new())
            },
            Origin::Program,
        );
        let credentials = CredentialCache::start(origin, background).await?;
        Ok(S3Store {
            bucket: Bucket::new(url, bucket_url, region, connector, credentials, background)?,
            dialect: OnceCell::new(),
            endpoint,
            timeout,
        })
    }

    /// Checks the bucket, the credentials and the store's clock, as connecting does. With a custom endpoint, it also
    /// checks that the store enforces the conditions of a write.
    ///
    /// A client that may only read, or that may not renew a lock, passes this check. It repeats the check before its
    /// first write, which then fails.
    ///
    /// # Errors
    /// - `Invalid` if the bucket does not exist, or is in another region.
    /// - `Denied` if the store rejects the credentials, or they may not read.
    /// - `Unsupported` if the store ignores a false condition, rejects a true one, or does not report its time.
    /// - `Unavailable` if the store cannot be reached.
    pub async fn check(&self) -> Result<()> {
        let probe = Probe::shared(&self.bucket, self.timeout);
        if !self.endpoint.is_custom {
            probe.read().await?;
            // Inspection must not depend on writes. After a failure, the first write repeats the check and reports it.
            let _ = self.check_writes().await;
            return Ok(());
        }
        match self.check_writes().await {
            Err(error) if matches!(error.kind(), ErrorKind::Denied | ErrorKind::Full) => {
                probe.read().await.map(drop)
            }
            checked => checked.map(drop),
        }
    }

    async fn check_writes(&self) -> Result<Dialect> {
        let check = || async {
            let probe = Probe::shared(&self.bucket, self.timeout);
            // The box keeps the check's state out of the future of every write.
            if self.endpoint.is_custom {
                Box::pin(probe.check_compatible()).await
            } else {
                Box::pin(probe.check_amazon()).await
            }
        };
        self.dialect.get_or_try_init(check).await.copied()
    }

    /// Describes the endpoint, the bucket and the prefix. The text contains no secret.
    #[must_use]
    pub fn address(&self) -> String {
        let Bucket { name, prefix, .. } = &self.bucket;
        match prefix.strip_suffix('/') {
            Some(prefix) => format!("{}, bucket {name}, prefix {prefix}", self.endpoint),
            None => format!("{}, bucket {name}", self.endpoint),
        }
    }

    /// Returns whether the endpoint uses TLS.
    #[must_use]
    pub fn is_encrypted(&self) -> bool {
        self.endpoint.is_encrypted()
    }

    /// Deletes a cell unconditionally. Deleting a lock that is held breaks mutual exclusion, so the engine never does.
    ///
    /// # Errors
    /// `Denied` without the permission `s3:DeleteObject`, and `Unavailable` after any other failure.
    pub async fn delete(&self, name: &str) -> Result<()> {
        self.bucket.delete(name).await
    }
}

#[async_trait]
impl CellStore for S3Store {
    fn profile(&self) -> Profile {
        PROFILE
    }

    fn location(&self) -> Option<String> {
        Some(self.address())
    }

    fn locate(&self, name: &str) -> String {
        format!("s3://{}/{}{name}", self.bucket.name, self.bucket.prefix)
    }

    async fn read(&self, name: &str) -> Result<Reading> {
        self.bucket.get(name).await
    }

    async fn write(&self, write: &Write) -> Result<Written> {
        let dialect = self.check_writes().await?;
        Ok(match self.bucket.put(&write.name, write.expected.as_ref(), &write.body, dialect).await? {
            Put::Stored { version, time } => Written::Done { version, time },
            Put::ConditionFailed => Written::Rejected { pause: Duration::ZERO },
            Put::Undecided { pause } => Written::Rejected { pause },
        })
    }

    async fn list(&self, after: Option<Cursor>) -> Result<(Vec<String>, Option<Cursor>)> {
        let (mut names, next) = self.bucket.list(after.map(|cursor| cursor.0)).await?;
        // Other objects need not be read, because no key maps to their names.
        names.retain(|name| {
            !name.is_empty()
                && name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.'))
        });
        Ok((names, next.map(Cursor)))
    }
}

impl fmt::Debug for S3Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("S3Store").field(&self.address()).finish()
    }
}
