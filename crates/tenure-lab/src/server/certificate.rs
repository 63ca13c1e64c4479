//! Self-signed certificates for servers that use TLS.

use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// Writes a certificate for `localhost` and `127.0.0.1`, and its key, into a folder.
pub(crate) fn write_certificate(folder: &Path) -> io::Result<()> {
    let names = vec!["localhost".to_owned(), "127.0.0.1".to_owned()];
    let generated = rcgen::generate_simple_self_signed(names).map_err(io::Error::other)?;
    std::fs::write(folder.join("certificate.pem"), generated.cert.pem())?;
    let key = folder.join("key.pem");
    std::fs::write(&key, generated.signing_key.serialize_pem())?;
    std::fs::set_permissions(&key, Permissions::from_mode(0o600))
}
