//! Secures connections with the current certificate files, and verifies the server's certificate.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::Uri;
use hyper_rustls::{FixedServerNameResolver, HttpsConnector, HttpsConnectorBuilder};
use kube::Config;
use kube::client::ConfigExt;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use tenure::internals::certificate_files::{File, Files, Reloading};
use tower::{BoxError, Service, ServiceExt};

use crate::failure::{invalid, of_setup};

/// The time that an attempt to connect is assumed to have, which is the default request timeout.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the certificate files that a configuration uses. Inline data takes precedence over a client's file.
pub(crate) fn files_of(config: &Config) -> Files {
    let user = &config.auth_info;
    let ca = config.root_cert_file.as_ref().filter(|_| !config.accept_invalid_certs);
    let cert = user.client_certificate.as_ref().filter(|_| user.client_certificate_data.is_none());
    let key = user.client_key.as_ref().filter(|_| user.client_key_data.is_none());
    Files {
        ca: ca.map(|path| File::new(path, format!("the file {path:?}"))),
        cert: cert.map(|path| File::new(path, "the file of the client certificate")),
        key: key.map(|path| File::new(path, "the file of the client key")),
    }
}

/// The TLS settings of a pool.
#[derive(Clone)]
pub(crate) struct Tls {
    config: Reloading<ClientConfig>,
    server_name: Option<ServerName<'static>>,
}

impl Tls {
    /// Reads those files that have no contents yet, so it blocks.
    pub(crate) fn new(config: &Config, files: &Files) -> tenure::Result<Tls> {
        let server_name = config.tls_server_name.clone().map(ServerName::try_from).transpose();
        let server_name = server_name
            .map_err(|_| invalid("tls-server-name must be a host name or an IP address, without a port"))?;
        let config = config.clone();
        let config = Reloading::new(files, move |files| client_config(config.clone(), files))?;
        Ok(Tls { config, server_name })
    }

    /// Returns the files with their last usable contents.
    pub(crate) fn files(&self) -> Files {
        self.config.files()
    }

    /// Wraps a connector, so that it uses TLS for `https` addresses.
    pub(crate) fn wrap<C>(&self, inner: C) -> Connector<C> {
        Connector { tls: self.clone(), inner }
    }
}

/// Passes the contents of the files to `kube`, which would otherwise read them itself, even during a handshake.
fn client_config(mut config: Config, files: &Files) -> tenure::Result<ClientConfig> {
    config.root_cert_file = None;
    if let Some(file) = &files.ca {
        let contents = file.contents()?;
        let trusted: Vec<_> =
            CertificateDer::pem_slice_iter(&contents).flatten().map(|der| der.to_vec()).collect();
        if trusted.is_empty() {
            return Err(invalid(format!("{file} has no certificate in PEM format")));
        }
        config.root_cert = Some(trusted);
    }
    let user = &mut config.auth_info;
    if let Some(file) = &files.cert {
        user.client_certificate_data.get_or_insert(STANDARD.encode(file.contents()?));
    }
    if let Some(file) = &files.key {
        user.client_key_data.get_or_insert(STANDARD.encode(file.contents()?).into());
    }
    let mut tls = config.rustls_client_config().map_err(|error| of_setup(&error))?;
    if let Some(verifier) = Verifier::of(&config, tls.crypto_provider().clone()) {
        tls.dangerous().set_certificate_verifier(Arc::new(verifier));
    }
    Ok(tls)
}

#[derive(Clone)]
pub(crate) struct Connector<C> {
    tls: Tls,
    inner: C,
}

impl<C: Clone + Send + 'static> Service<Uri> for Connector<C>
where
    HttpsConnector<C>: Service<Uri, Error = BoxError, Future: Send>,
{
    type Response = <HttpsConnector<C> as Service<Uri>>::Response;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, BoxError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, server: Uri) -> Self::Future {
        let Connector { tls, inner } = self.clone();
        Box::pin(async move {
            let config = Arc::unwrap_or_clone(tls.config.current(ATTEMPT_TIMEOUT).await);
            let mut builder = HttpsConnectorBuilder::new().with_tls_config(config).https_or_http();
            if let Some(name) = tls.server_name {
                builder = builder.with_server_name_resolver(FixedServerNameResolver::new(name));
            }
            builder.enable_http1().wrap_connector(inner).oneshot(server).await
        })
    }
}

/// The standard verifier, except that `certificate-authority` may have the server's own certificate, as for `kubectl`.
/// That certificate needs no issuer, but its names and its validity period still count.
#[derive(Debug)]
struct Verifier {
    standard: Arc<WebPkiServerVerifier>,
    trusted: Vec<CertificateDer<'static>>,
}

impl Verifier {
    /// Returns `None` if `kube`'s verifier must stay.
    fn of(config: &Config, provider: Arc<CryptoProvider>) -> Option<Verifier> {
        if config.accept_invalid_certs {
            return None;
        }
        let trusted: Vec<_> = config.root_cert.clone()?.into_iter().map(CertificateDer::from).collect();
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(trusted.iter().cloned());
        let standard = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider).build().ok()?;
        Some(Verifier { standard, trusted })
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if !self.trusted.contains(certificate) {
            return self.standard.verify_server_cert(certificate, intermediates, name, ocsp, now);
        }
        verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?;
        match self.standard.verify_server_cert(certificate, &[], name, ocsp, now) {
            // The validity period is checked first. `Other` objects to a certificate that is marked as an authority.
            Err(rustls::Error::InvalidCertificate(
                CertificateError::UnknownIssuer | CertificateError::Other(_),
            )) => Ok(ServerCertVerified::assertion()),
            outcome => outcome,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.standard.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.standard.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.standard.supported_verify_schemes()
    }
}
