//! The Leases of one namespace as a store of cells.

use std::fmt;
use std::pin::Pin;
use std::time::Duration;

use async_trait::async_trait;
use http::{Method, StatusCode};
use kube::Config;
use percent_encoding::utf8_percent_encode;
use tenure::engine::Cursor;
use tenure::engine::cas::{CellStore, Profile, Reading, Version, Write, Written};
use tenure::internals::unpoisoned::Mutex;
use tenure::{Error, ErrorKind, Result};

use crate::api::{Api, ESCAPED, Reply};
use crate::client::on_own_thread;
use crate::config::{Selected, Selection, parse_url};
use crate::failure::without_effect;
use crate::lease::{ANNOTATION, Lease};
use crate::permission::UpdatePermission;
use crate::{NAME, preflight};

const MIN_TTL: Duration = Duration::from_secs(5);
/// The `Date` header has whole seconds.
const TICK: Duration = Duration::from_secs(1);
const PAGE_SIZE: usize = 100;
const DEFAULT_RETRY_AFTER: Duration = Duration::from_secs(1);

pub(crate) fn profile() -> Profile {
    let mut profile = Profile::new(NAME, MIN_TTL, TICK);
    profile.shows_holder = true;
    profile.can_remove = true;
    profile.exclusion = "a Lease is deleted, edited or restored from a backup while it is held; the clocks of the \
                         API servers, or of a proxy in front of them, differ or step by more than `skew`; a former \
                         client-go leader clears its successor's Lease, and another client-go candidate \
                         takes it; another program on the same Lease waits for its own, shorter duration instead of the \
                         holder's, as client-go before 0.27 does";
    profile
}

/// The Leases of one namespace, as a [`CellStore`].
///
/// Most programs need only [`register`](crate::register) or [`connect`](crate::connect). This type is for tools that
/// examine the store. Its connections run on the Tokio runtime on which it was created, which needs I/O and time.
pub struct LeaseStore {
    api: Api,
    updates: UpdatePermission,
    verifies_server: bool,
}

impl LeaseStore {
    /// Connects to the cluster and namespace that a `kubernetes:` URL selects.
    ///
    /// # Errors
    /// `Invalid` if the URL or the kubeconfig is malformed or missing, or as for [`connect`](LeaseStore::connect).
    pub async fn open(url: &str) -> Result<LeaseStore> {
        let (selection, options) = parse_url(url).map_err(|error| error.engine(NAME))?;
        LeaseStore::select(selection, options.timeout).await
    }

    /// Connects to the `default_namespace` of a configuration. `timeout` applies to each request that checks it.
    ///
    /// # Errors
    /// - `Invalid` if the configuration cannot be used, or the namespace does not exist.
    /// - `Denied` if the credentials are rejected or may not read Leases, or the server's certificate is not trusted.
    /// - `Unavailable` if the server cannot be reached.
    /// - `Unsupported` if the server is not an API server, or there is no crypto provider.
    pub async fn connect(config: Config, timeout: Duration) -> Result<LeaseStore> {
        let selected = Selected { config, is_own_namespace: false };
        LeaseStore::start(selected, timeout).await.map_err(|error| error.engine(NAME))
    }

    pub(crate) async fn select(selection: Selection, timeout: Duration) -> Result<LeaseStore> {
        let store = async { LeaseStore::start(on_own_thread(|| selection.load()).await?, timeout).await };
        store.await.map_err(|error| error.engine(NAME))
    }

    async fn start(selected: Selected, timeout: Duration) -> Result<LeaseStore> {
        let Selected { config, is_own_namespace } = selected;
        let verifies_server =
            config.cluster_url.scheme_str() == Some("https") && !config.accept_invalid_certs;
        let mut api = Api::new(config).await?;
        preflight::check(&api, is_own_namespace, timeout).await.map_err(without_effect)?;
        api.is_confirmed = true;
        let updates = if preflight::may_update_all(&api, timeout).await {
            UpdatePermission::All
        } else {
            UpdatePermission::Names(Mutex::default())
        };
        Ok(LeaseStore { api, updates, verifies_server })
    }

    /// Returns the URL of the API server, without any login.
    #[must_use]
    pub fn server(&self) -> &str {
        &self.api.server
    }

    /// Returns the namespace of the Leases.
    #[must_use]
    pub fn namespace(&self) -> &str {
        &self.api.namespace
    }

    /// Returns whether connections use TLS and verify the server's certificate.
    #[must_use]
    pub fn verifies_server(&self) -> bool {
        self.verifies_server
    }

    fn lease_in(&self, reply: &mut Reply) -> Result<Lease> {
        Lease::from_reply(reply.body.take()).ok_or_else(|| self.api.unexpected(reply))
    }
}

impl fmt::Display for LeaseStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, namespace {}", self.server(), self.namespace())
    }
}

impl fmt::Debug for LeaseStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "LeaseStore({self})")
    }
}

#[async_trait]
impl CellStore for LeaseStore {
    fn profile(&self) -> Profile {
        profile()
    }

    fn location(&self) -> Option<String> {
        Some(self.to_string())
    }

    fn locate(&self, name: &str) -> String {
        format!("{}/{name}", self.namespace())
    }

    async fn read(&self, name: &str) -> Result<Reading> {
        let mut reply = self.api.send(Method::GET, &self.api.path_of(name), None).await?;
        let cell = match reply.status {
            StatusCode::OK => Some(self.lease_in(&mut reply)?.into_cell()?),
            _ if reply.is_missing("leases") => None,
            _ => return Err(self.api.rejection("get", &reply)),
        };
        Ok(Reading::new(cell, self.api.time_of(&reply)?))
    }

    async fn write(&self, write: &Write) -> Result<Written> {
        let sent = Lease::for_write(write)?;
        let (verb, method, path) = match write.expected {
            Some(_) => ("update", Method::PUT, self.api.path_of(&write.name)),
            None => ("create", Method::POST, self.api.leases()),
        };
        let mut reply = self.api.send(method, &path, Some(sent.as_json())).await?;
        let is_deleted =
            write.expected.is_some() && (reply.is_missing("leases") || reply.is_missing("namespaces"));
        match reply.status {
            StatusCode::OK | StatusCode::CREATED => {}
            StatusCode::CONFLICT => return Ok(Written::Rejected { pause: Duration::ZERO }),
            StatusCode::NOT_FOUND if is_deleted => return Ok(Written::Rejected { pause: Duration::ZERO }),
            StatusCode::TOO_MANY_REQUESTS => {
                return Ok(Written::Rejected { pause: reply.retry_after().unwrap_or(DEFAULT_RETRY_AFTER) });
            }
            _ => return Err(self.api.rejection(verb, &reply)),
        }
        let stored = self.lease_in(&mut reply)?;
        if !stored.has_lock_of(&sent) {
            let what =
                format!("the cluster changed the Lease's spec or its annotation {ANNOTATION} in a write");
            let advice = "exempt Tenure's Leases from the admission webhook or policy that changes them";
            return Err(Error::new(ErrorKind::Unsupported, what).advice(advice).maybe());
        }
        Ok(Written::Done { version: stored.into_version(), time: reply.time() })
    }

    async fn list(&self, after: Option<Cursor>) -> Result<(Vec<String>, Option<Cursor>)> {
        let mut path = format!("{}?limit={PAGE_SIZE}", self.api.leases());
        if let Some(Cursor(token)) = &after {
            path = format!("{path}&continue={}", utf8_percent_encode(token, ESCAPED));
        }
        let reply = self.api.send(Method::GET, &path, None).await.map_err(without_effect)?;
        if reply.status != StatusCode::OK || reply.body["kind"] != "LeaseList" {
            return Err(without_effect(self.api.rejection("list", &reply)));
        }
        let items = reply.body["items"].as_array().into_iter().flatten();
        let names = items.filter_map(|item| item["metadata"]["name"].as_str()).map(str::to_owned).collect();
        let next = reply.body["metadata"]["continue"].as_str().filter(|token| !token.is_empty());
        Ok((names, next.map(|token| Cursor(token.to_owned()))))
    }

    /// Deletes only a Lease that Tenure has created. Its clients may lack the permission to create any other again.
    /// A Lease with a finalizer stays too, because it would disappear later, when it may be held again.
    async fn remove(&self, name: &str, version: &Version) -> Result<bool> {
        let lease = Lease::from_version(version)?;
        if !lease.is_created_by_tenure() || lease.has_finalizer() {
            return Ok(false);
        }
        let reply =
            self.api.send(Method::DELETE, &self.api.path_of(name), Some(&lease.delete_options())).await?;
        match reply.status {
            StatusCode::OK | StatusCode::ACCEPTED if reply.body["kind"].is_string() => Ok(true),
            StatusCode::CONFLICT => Ok(false),
            _ if reply.is_missing("leases") => Ok(false),
            _ => Err(self.api.rejection("delete", &reply)),
        }
    }

    fn renewal_check<'a>(
        &'a self,
        name: &'a str,
    ) -> Option<Pin<Box<dyn Future<Output = Result<()>> + Send + 'a>>> {
        if self.updates.covers(name) {
            return None;
        }
        Some(Box::pin(self.updates.check(&self.api, name)))
    }
}
