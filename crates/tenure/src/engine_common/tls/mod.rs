//! Builds a TLS configuration from a URL: the trusted certificates, and the client's own certificate.

mod refusal;
mod verifier;

use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use rustls::{ConfigBuilder, WantsVerifier};

#[cfg_attr(not(feature = "full"), allow(unused_imports))]
pub(crate) use self::refusal::{Refusal, refusal, refused, rustls_cause};
use self::verifier::Verifier;
#[cfg(any(test, fuzzing))]
use super::certificate_files::IS_FUZZING;
use super::certificate_files::{File, Files, LOG_TARGET, Reloading};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::platform;
use crate::base::text_file;
use crate::base::url::parse::{Url, invalid};

/// The TLS configuration of an engine. Each new connection must ask for the [current](Reloading::current) one.
pub(crate) type TlsConfig = Reloading<rustls::ClientConfig>;

/// The certificate settings of a URL. The files may be in PEM or DER format.
#[derive(Clone, Debug, Default)]
pub(crate) struct Certificates {
    pub(crate) files: Files,
    /// Whether any certificate is accepted (`verify=no`).
    pub(crate) unchecked: bool,
    /// Whether the mode is `verify-ca`. See [`accepts_any_name`](Certificates::accepts_any_name) for its effect.
    pub(crate) is_verify_ca: bool,
}

/// Finds the authority that libpq trusts if a URL names none.
fn libpq_authority() -> Option<File> {
    match std::env::var_os("PGSSLROOTCERT").filter(|path| !path.is_empty()) {
        Some(path) if path == "system" => None,
        Some(path) => Some(File::new(path, "the file that PGSSLROOTCERT names")),
        None => {
            let path = platform::libpq_directory()?.join(platform::LIBPQ_AUTHORITY);
            path.exists().then(|| File::new(path, platform::LIBPQ_AUTHORITY_LABEL))
        }
    }
}

/// Returns the TLS configuration for an engine's URL, or `None` if the URL asks for a plain connection. It does not
/// follow later changes of the files.
///
/// # Errors
/// `Invalid` if the URL's TLS parameters contradict each other, or a file that they name cannot be read.
pub fn tls_settings(url: &Url) -> Result<Option<Arc<rustls::ClientConfig>>> {
    Certificates::of(url)?.map(|certificates| certificates.config().map(Arc::new)).transpose()
}

impl Certificates {
    /// Reads the settings of a URL. Returns `None` if the URL does not ask for TLS.
    pub(crate) fn of(url: &Url) -> Result<Option<Certificates>> {
        let certificates = Certificates::named_by(url)?;
        if !url.is_secure()? {
            return Ok(None);
        }
        if certificates.files.ca.is_none() && !certificates.unchecked {
            check_system_certificates()?;
        }
        Ok(Some(certificates))
    }

    /// Reads the settings of a URL, whether or not it asks for TLS.
    pub(crate) fn named_by(url: &Url) -> Result<Certificates> {
        let mut certificates = Certificates {
            files: Files::of(url),
            unchecked: url.one_of("verify", &[("yes", false), ("no", true)])?,
            is_verify_ca: url.parameter("sslmode") == Some("verify-ca"),
        };
        // The other modes are safe with the system's authorities, and libpq's file may belong to another server.
        let needs_authority =
            certificates.is_verify_ca && !certificates.unchecked && url.parameter("ca").is_none();
        if needs_authority && url.scheme.starts_with("postgres") {
            certificates.files.ca = libpq_authority();
        }
        if certificates.files.key.is_some() && certificates.files.cert.is_none() {
            return Err(invalid("the URL names a key without a certificate").advice("add cert=PATH"));
        }
        if certificates.unchecked {
            static WARNED: std::sync::Once = std::sync::Once::new();
            WARNED.call_once(|| {
                tracing::warn!(target: LOG_TARGET, "verify=no: an attacker on the network can impersonate the server")
            });
        }
        Ok(certificates)
    }

    /// Whether a trusted certificate is accepted for any host name. That is never so with the system's authorities,
    /// because anybody can get their certificate for some name.
    pub(crate) fn accepts_any_name(&self) -> bool {
        self.is_verify_ca && self.files.ca.is_some()
    }

    /// Returns a configuration that follows changes of the files.
    #[cfg_attr(not(feature = "full"), allow(dead_code))]
    pub(crate) fn reloading_config(&self) -> Result<TlsConfig> {
        self.reloading(Certificates::config)
    }

    /// Builds a value from these settings, and again whenever their files have changed.
    pub(crate) fn reloading<T: Send + Sync + 'static>(
        &self,
        build: impl Fn(&Certificates) -> Result<T> + Send + Sync + 'static,
    ) -> Result<Reloading<T>> {
        let settings = self.clone();
        Reloading::new(&self.files, move |files| build(&Certificates { files: files.clone(), ..settings }))
    }

    pub(crate) fn config(&self) -> Result<rustls::ClientConfig> {
        let provider = provider()?;
        let verifier = Arc::new(self.verifier(provider.clone())?);
        let builder = config_builder(provider)?.dangerous().with_custom_certificate_verifier(verifier);
        let Some((chain, key)) = self.files.identity()? else { return Ok(builder.with_no_client_auth()) };
        builder.with_client_auth_cert(chain, key).map_err(unusable_identity)
    }

    fn verifier(&self, provider: Arc<CryptoProvider>) -> Result<Verifier> {
        let mut roots = rustls::RootCertStore::empty();
        let mut pinned = Vec::new();
        match &self.files.ca {
            Some(path) => {
                pinned = read(path)?;
                roots.add_parsable_certificates(pinned.iter().cloned());
            }
            None if self.unchecked => {}
            // Loading the system's certificates would take most of a fuzzer's time.
            #[cfg(any(test, fuzzing))]
            None if IS_FUZZING.get() => pinned.push(CertificateDer::from(Vec::new())),
            None => {
                roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
            }
        }
        if roots.is_empty() && pinned.is_empty() && !self.unchecked {
            return Err(
                invalid("no trusted certificates were found for TLS").advice("add ca=PATH to the URL")
            );
        }
        let webpki =
            WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider.clone()).build().ok();
        Ok(Verifier {
            webpki,
            pinned,
            unchecked: self.unchecked,
            any_name: self.accepts_any_name(),
            provider,
        })
    }
}

impl Files {
    /// Checks the files for a driver that would notice a mistake only while it connects.
    ///
    /// # Errors
    /// `Invalid` if a file has no certificate, or the key does not belong to the client's certificate.
    pub fn check(&self) -> Result<()> {
        self.ca.as_ref().map(read).transpose()?;
        let Some((chain, key)) = self.identity()? else { return Ok(()) };
        CertifiedKey::from_der(chain, key, &*provider()?).map(drop).map_err(unusable_identity)
    }

    /// Loads the client's certificate chain and private key, which may be in the same file.
    pub(crate) fn identity(&self) -> Result<Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>> {
        let Some(cert) = &self.cert else { return Ok(None) };
        let file = self.key.as_ref().unwrap_or(cert);
        let bytes = file.contents()?;
        let from_pem = PrivateKeyDer::from_pem_slice(text_file::text(&bytes).as_bytes());
        let key = from_pem.or_else(|_| PrivateKeyDer::try_from(bytes)).map_err(|_| {
            invalid(format!("no key can be read from {file}"))
                .advice("set key=PATH to a private key without a passphrase")
        })?;
        Ok(Some((read(cert)?, key)))
    }
}

fn unusable_identity(error: rustls::Error) -> Error {
    invalid("the files of cert= and key= cannot be used together")
        .advice("use an X.509 version 3 certificate and its matching private key")
        .source_error(error)
}

fn config_builder(
    provider: Arc<CryptoProvider>,
) -> Result<ConfigBuilder<rustls::ClientConfig, WantsVerifier>> {
    rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| Error::new(ErrorKind::Internal, "TLS cannot be set up").source_error(error))
}

/// Returns a configuration that rejects every server, for a library that needs one even for plain connections.
#[cfg(feature = "s3")]
pub(crate) fn config_without_trust() -> Result<rustls::ClientConfig> {
    Ok(config_builder(provider()?)?
        .with_root_certificates(rustls::RootCertStore::empty())
        .with_no_client_auth())
}

/// Applies the size limit to `SSL_CERT_FILE`. The crate that loads the system's certificates would read it without one.
pub(crate) fn check_system_certificates() -> Result<()> {
    let path = std::env::var_os("SSL_CERT_FILE").filter(|path| path != "/dev/null");
    match path.map(std::fs::metadata) {
        Some(Ok(found))
            if !found.is_dir() && (!found.is_file() || found.len() > text_file::MAX_FILE_BYTES) =>
        {
            Err(invalid("SSL_CERT_FILE must name a regular file of at most 16 MiB")
                .advice("correct the variable, or add ca=PATH to the URL"))
        }
        _ => Ok(()),
    }
}

/// Reads the certificates in a file.
pub(crate) fn read(file: &File) -> Result<Vec<CertificateDer<'static>>> {
    let bytes = file.contents()?;
    let found: Vec<_> =
        CertificateDer::pem_slice_iter(text_file::text(&bytes).as_bytes()).flatten().collect();
    if !found.is_empty() {
        return Ok(found);
    }
    let der = CertificateDer::from(bytes);
    if rustls::RootCertStore::empty().add(der.clone()).is_err() {
        return Err(invalid(format!("{file} has no certificate in PEM or DER format")));
    }
    Ok(vec![der])
}

/// Whether the handshake failed because the server's certificate is for a different host name.
#[cfg(feature = "redis")]
pub(crate) fn is_of_another_name(failure: &std::io::Error) -> bool {
    Refusal::of(failure) == Some(Refusal::WrongName)
}

/// Returns the crypto provider that the program has installed, or else the one from Tenure's features. Tenure never
/// installs a default, because the program may install its own later.
fn provider() -> Result<Arc<CryptoProvider>> {
    if let Some(installed) = CryptoProvider::get_default() {
        return Ok(installed.clone());
    }
    #[cfg(feature = "tls-aws-lc-rs")]
    return Ok(Arc::new(rustls::crypto::aws_lc_rs::default_provider()));
    #[cfg(all(feature = "tls-ring", not(feature = "tls-aws-lc-rs")))]
    #[allow(
        deprecated,
        reason = "ring has no post-quantum key exchange; a user who enables it accepts that"
    )]
    return Ok(Arc::new(rustls::crypto::ring::default_provider()));
    #[cfg(not(any(feature = "tls-ring", feature = "tls-aws-lc-rs")))]
    Err(Error::new(ErrorKind::Unsupported, "this build has no crypto provider for TLS").advice(
        "enable the feature tls-aws-lc-rs or tls-ring of the crate tenure, or install a rustls provider",
    ))
}
