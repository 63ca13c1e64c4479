//! TLS for blocking connections.

use std::io;
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

/// A connection over TLS.
pub type Secure = StreamOwned<ClientConnection, TcpStream>;

/// Wraps a connection in TLS. `ca` is a PEM file whose certificates are trusted instead of the system's.
///
/// # Errors
/// If the certificates cannot be read, or `host` is invalid. The server's certificate is checked on first use.
pub fn secure(stream: TcpStream, host: &str, ca: Option<&Path>) -> io::Result<Secure> {
    let mut roots = RootCertStore::empty();
    match ca {
        Some(path) => {
            for certificate in CertificateDer::pem_file_iter(path).map_err(io::Error::other)? {
                roots.add(certificate.map_err(io::Error::other)?).map_err(io::Error::other)?;
            }
        }
        None => drop(roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs)),
    }
    #[allow(deprecated, reason = "tests need no post-quantum key exchange")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)?
        .with_root_certificates(roots)
        .with_no_client_auth();
    secure_with(stream, host, Arc::new(config))
}

/// As [`secure`], with an existing configuration.
///
/// # Errors
/// If `host` is invalid.
pub fn secure_with(stream: TcpStream, host: &str, config: Arc<ClientConfig>) -> io::Result<Secure> {
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    let session = ClientConnection::new(config, name).map_err(io::Error::other)?;
    Ok(StreamOwned::new(session, stream))
}
