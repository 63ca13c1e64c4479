//! Assembles an HTTP client from the parts that `kube` offers.
//!
//! `kube`'s own assembly accepts no other [certificate verifier](crate::tls). It also adds retries and a timeout for
//! replies. Both belong to the engine: a hidden retry could conflict with its own first attempt, and a renewal's reply
//! counts for as long as the lease is valid.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::{HeaderValue, Uri};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::dns::Name;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::legacy::connect::{Connect, HttpConnector};
use hyper_util::rt::TokioExecutor;
use kube::Config;
use kube::client::{Body, ConfigExt};
use percent_encoding::percent_decode_str;
use tenure::{Error, ErrorKind, Result};
use tokio::runtime::Handle;
use tower::{BoxError, ServiceBuilder};

use crate::failure::of_setup;
use crate::pool::Pool;
use crate::tls::Tls;

/// Creates an empty pool, whose tasks run on the current runtime.
pub(crate) fn create_pool(config: &Config, tls: &Tls) -> Result<Arc<Pool>> {
    // These lookups outlive a request. The connector adds the port.
    let resolver = tower::service_fn(|name: Name| async move {
        tenure::internals::resolve(name.as_str(), 0).await.map(Vec::into_iter)
    });
    let mut tcp = HttpConnector::new_with_resolver(resolver);
    tcp.enforce_http(false);
    tcp.set_connect_timeout(config.connect_timeout);
    let direct = tls.wrap(tcp);
    let Some(proxy) = &config.proxy_url else { return with_connector(config, direct) };
    if !matches!(proxy.scheme_str(), Some("http" | "https")) {
        return Err(Error::new(ErrorKind::Unsupported, "the proxy's URL has an unsupported scheme")
            .advice("name an http:// or https:// proxy in proxy-url or HTTPS_PROXY"));
    }
    let mut tunnel = Tunnel::new(proxy.clone(), direct);
    if let Some(login) = login_of(proxy) {
        tunnel = tunnel.with_auth(login);
    }
    with_connector(config, tls.wrap(tunnel))
}

fn with_connector(
    config: &Config,
    connector: impl Connect + Clone + Send + Sync + 'static,
) -> Result<Arc<Pool>> {
    let layers = ServiceBuilder::new()
        .layer(config.base_uri_layer())
        .option_layer(config.auth_layer().map_err(|error| of_setup(&error))?)
        .layer(config.extra_headers_layer().map_err(|error| of_setup(&error))?)
        .map_err(BoxError::from);
    let namespace = config.default_namespace.clone();
    let runtime = Handle::current();
    Ok(Pool::new(move || {
        let _context = runtime.enter();
        let http = Client::builder(TokioExecutor::new()).build::<_, Body>(connector.clone());
        kube::Client::new(layers.service(http), namespace.clone())
    }))
}

fn login_of(proxy: &Uri) -> Option<HeaderValue> {
    let (login, _) = proxy.authority()?.as_str().rsplit_once('@')?;
    let login: Vec<u8> = percent_decode_str(login).collect();
    HeaderValue::try_from(format!("Basic {}", STANDARD.encode(login))).ok()
}
