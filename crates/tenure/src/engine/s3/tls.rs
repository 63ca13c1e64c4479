//! Chooses the TLS configuration, which serves both the store and the services that issue credentials.

use super::config::Setting;
use crate::base::error::Result;
use crate::base::url::parse::{Url, invalid};
use crate::engine_common::certificate_files::File;
use crate::engine_common::settings::Settings;
use crate::engine_common::tls::{Certificates, TlsConfig, check_system_certificates, config_without_trust};

pub(super) const TLS_PARAMETERS: [&str; 5] = ["ca", "cert", "key", "verify", "sslmode"];

/// Returns the configuration. `is_encrypted` says whether the store's endpoint uses TLS.
pub(super) fn config(
    url: &Url,
    settings: &Settings,
    ca_bundle: Option<Setting>,
    is_encrypted: bool,
) -> Result<TlsConfig> {
    let parameter = TLS_PARAMETERS.into_iter().find(|name| url.parameter(name).is_some());
    let request = parameter.map(|name| format!("{name} in the URL"));
    let request = request.or_else(|| settings.tls.as_ref().map(|_| "Builder::tls".to_owned()));
    if let Some(request) = request.filter(|_| !is_encrypted) {
        return Err(invalid(format!("{request} has no effect, because the endpoint begins with http://"))
            .advice("use an https:// endpoint, or remove that setting"));
    }
    if url.parameter("sslmode").is_some_and(|mode| !["verify-ca", "verify-full"].contains(&mode)) {
        return Err(invalid("sslmode in the URL must be verify-full or verify-ca")
            .advice("the scheme of the endpoint decides whether TLS is used"));
    }
    if settings.tls.is_some()
        && let Some(config) = settings.tls_config(url)?
    {
        return Ok(config);
    }
    let mut certificates = Certificates::named_by(url)?;
    if url.parameter("ca").is_none() {
        certificates.files.ca = ca_bundle
            .map(|bundle| File::new(&bundle.value, format!("the file that {} names", bundle.origin)));
    }
    if certificates.files.ca.is_some() || certificates.unchecked {
        return certificates.reloading_config();
    }
    match check_system_certificates().and_then(|()| certificates.reloading_config()) {
        // A plain endpoint must work on a system without certificates, such as a minimal container.
        Err(_) if !is_encrypted => config_without_trust().map(TlsConfig::fixed),
        config => config,
    }
}
