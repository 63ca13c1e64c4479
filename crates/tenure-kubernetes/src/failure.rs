//! Translates the errors of `kube` into Tenure's.
//!
//! Several of them quote their input, such as a line of the kubeconfig, a plugin's output or a proxy's login. Only the
//! variants that are known to be free of secrets are printed, and none is kept as a source.

use std::error::Error as StdError;
use std::io;
use std::path::Path;

use kube::client::AuthError;
use kube::config::{KubeconfigError, LoadDataError};
use tenure::{Error, ErrorKind};

const COMPARE_WITH_KUBECTL: &str = "check that kubectl works with the same kubeconfig and context";

pub(crate) fn invalid(what: impl Into<String>) -> Error {
    Error::new(ErrorKind::Invalid, what)
}

/// Removes the note that a request may have taken effect, for a request that changes nothing.
pub(crate) fn without_effect(error: Error) -> Error {
    if !error.may_have_taken_effect() {
        return error;
    }
    let cleared = Error::new(error.kind(), error.what());
    match error.get_advice() {
        Some(advice) => cleared.advice(advice),
        None => cleared,
    }
}

/// Describes a kubeconfig that cannot be used. `path` is the file, if the error concerns only one.
pub(crate) fn of_kubeconfig(error: &KubeconfigError, path: Option<&Path>) -> Error {
    let file = path.map_or_else(|| "the kubeconfig".to_owned(), |path| format!("the file {path:?}"));
    let what = match error {
        KubeconfigError::Parse(cause) => {
            let line = cause.location().map(|location| format!(" (line {})", location.line()));
            format!("{file} is not a valid kubeconfig{}", line.unwrap_or_default())
        }
        // A key that is given in place of its path would be quoted as a file name.
        KubeconfigError::LoadClientKey(LoadDataError::ReadFile(cause, _)) => {
            format!("the file of the client key cannot be read: {cause}")
        }
        _ => format!("{file} cannot be used: {error}"),
    };
    invalid(what).advice(COMPARE_WITH_KUBECTL)
}

/// Describes a configuration from which no client can be created.
pub(crate) fn of_setup(error: &kube::Error) -> Error {
    match error {
        kube::Error::Auth(cause) => of_auth_provider(cause),
        kube::Error::InferKubeconfig(cause) => of_kubeconfig(cause, None),
        kube::Error::RustlsTls(kube::client::RustlsTlsError::InvalidIdentityPem(_)) => {
            invalid("the client certificate or its key is not valid PEM").advice(COMPARE_WITH_KUBECTL)
        }
        kube::Error::RustlsTls(kube::client::RustlsTlsError::InvalidPrivateKey(cause)) => of_identity(cause),
        kube::Error::RustlsTls(cause) => {
            invalid(format!("the TLS settings cannot be used: {cause}")).advice(COMPARE_WITH_KUBECTL)
        }
        _ => invalid("no client can be created from the configuration").advice(COMPARE_WITH_KUBECTL),
    }
}

/// Describes a client certificate or key that rustls rejects. `kubectl` accepts more, so comparing would not help.
fn of_identity(error: &rustls::Error) -> Error {
    match error {
        // rustls does not export the type of this cause.
        rustls::Error::InvalidCertificate(cause) if format!("{cause:?}").contains("UnsupportedCertVersion") => {
            invalid("the client certificate has X.509 version 1, which is not supported").advice(
                "use a token, or issue it again as version 3, with an extension such as extendedKeyUsage=clientAuth",
            )
        }
        rustls::Error::InvalidCertificate(cause) => {
            invalid(format!("the client certificate cannot be used: {cause}")).advice("use a token, or issue it again")
        }
        rustls::Error::InconsistentKeys(_) => invalid("the client key does not belong to the client certificate")
            .advice("correct client-key or client-certificate in the kubeconfig"),
        _ => invalid("the client key is damaged or of an unsupported type, such as P-521").advice(
            "use a token, or a certificate for a key of type P-256, P-384, Ed25519, or RSA with 2048 to 4096 bits",
        ),
    }
}

/// Describes the failure of an `auth-provider`, the predecessor of credential plugins.
fn of_auth_provider(error: &AuthError) -> Error {
    let detail = match error {
        AuthError::AuthExecRun { out, .. } => format!(" ({})", out.status),
        _ => String::new(),
    };
    Error::new(ErrorKind::Denied, format!("the auth-provider in the kubeconfig gave no token{detail}"))
        .advice("log in again, or replace the provider with an exec plugin")
}

/// Describes a request that got no complete reply. It counts as sent unless no connection was established.
pub(crate) fn of_request(error: &(dyn StdError + 'static), server: &str) -> Error {
    if let Some(cause) = causes(error).find_map(|cause| cause.downcast_ref::<AuthError>()) {
        return of_auth_provider(cause);
    }
    let is_unsent = causes(error)
        .filter_map(|cause| cause.downcast_ref::<hyper_util::client::legacy::Error>())
        .any(hyper_util::client::legacy::Error::is_connect);
    let cause = causes(error).last().unwrap_or(error);
    if let Some(rustls::Error::InvalidCertificate(_)) = cause.downcast_ref() {
        return Error::new(ErrorKind::Denied, format!("the certificate of {server} is not trusted: {cause}"))
            .advice("correct certificate-authority or tls-server-name in the kubeconfig")
            .server_untrusted();
    }
    if is_unsent {
        return Error::new(ErrorKind::Unavailable, format!("cannot connect to {server}: {cause}"));
    }
    Error::new(ErrorKind::Unavailable, format!("the connection to {server} failed: {cause}")).maybe()
}

/// Returns an error and its causes. An I/O error does not report the error that it wraps as its source.
fn causes<'a>(error: &'a (dyn StdError + 'static)) -> impl Iterator<Item = &'a (dyn StdError + 'static)> {
    std::iter::successors(Some(error), |&error| {
        match error.downcast_ref::<io::Error>().and_then(io::Error::get_ref) {
            Some(wrapped) => Some(wrapped as &(dyn StdError + 'static)),
            None => error.source(),
        }
    })
}
