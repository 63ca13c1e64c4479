//! Recognizes the TLS failures that a retry cannot fix, and gives advice for each.

use std::error::Error as StdError;
use std::io;

use rustls::{AlertDescription, CertificateError};

use crate::base::error::{Error, ErrorKind};

/// The alerts with which a server rejects a client's certificate, or the lack of one.
const CLIENT_REJECTED: [AlertDescription; 5] = [
    AlertDescription::BadCertificate,
    AlertDescription::UnknownCA,
    AlertDescription::CertificateUnknown,
    AlertDescription::CertificateExpired,
    AlertDescription::DecryptError,
];

/// The cause of a permanent TLS failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    ClientCertificateRequired,
    ClientCertificateRejected,
    /// The client connected without TLS to a port that requires it.
    PlainToTls,
    UntrustedIssuer,
    SelfSigned,
    CertificateVersion,
    WrongName,
    Expired,
}

impl Refusal {
    /// Classifies a rustls error, or an error that was caused by one.
    pub(crate) fn of(error: &(dyn StdError + 'static)) -> Option<Refusal> {
        match rustls_cause(error)? {
            rustls::Error::AlertReceived(AlertDescription::CertificateRequired) => {
                Some(Refusal::ClientCertificateRequired)
            }
            rustls::Error::AlertReceived(alert) if CLIENT_REJECTED.contains(alert) => {
                Some(Refusal::ClientCertificateRejected)
            }
            rustls::Error::InvalidCertificate(fault) => Refusal::of_certificate(fault),
            _ => None,
        }
    }

    fn of_certificate(fault: &CertificateError) -> Option<Refusal> {
        match fault {
            CertificateError::UnknownIssuer | CertificateError::BadSignature => {
                Some(Refusal::UntrustedIssuer)
            }
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
                Some(Refusal::WrongName)
            }
            CertificateError::Expired | CertificateError::ExpiredContext { .. } => Some(Refusal::Expired),
            // rustls does not export the type of this cause.
            CertificateError::Other(cause) => Refusal::in_text(&format!("{cause:?}")),
            _ => None,
        }
    }

    /// Classifies a rustls error by its text. This is the fallback for libraries that keep only the text of the
    /// error, and must not be applied to Tenure's own messages.
    fn in_text(text: &str) -> Option<Refusal> {
        if CLIENT_REJECTED
            .iter()
            .any(|alert| text.contains(&rustls::Error::AlertReceived(*alert).to_string()))
        {
            return Some(Refusal::ClientCertificateRejected);
        }
        let markers = [
            ("CertificateRequired", Refusal::ClientCertificateRequired),
            ("UnknownIssuer", Refusal::UntrustedIssuer),
            ("BadSignature", Refusal::UntrustedIssuer),
            ("CaUsedAsEndEntity", Refusal::SelfSigned),
            ("UnsupportedCertVersion", Refusal::CertificateVersion),
            ("not valid for name", Refusal::WrongName),
            ("certificate expired", Refusal::Expired),
        ];
        markers.into_iter().find(|(marker, _)| text.contains(marker)).map(|(_, refusal)| refusal)
    }

    /// Returns the error for the user, with advice.
    pub(crate) fn error(self) -> Error {
        let (what, advice) = match self {
            Refusal::ClientCertificateRequired => {
                ("the server requires a client certificate", "add cert=PATH and key=PATH to the URL")
            }
            Refusal::ClientCertificateRejected => (
                "the server requires a client certificate, or rejected the one that was sent",
                "set cert=PATH and key=PATH in the URL to a certificate that the server trusts",
            ),
            Refusal::PlainToTls => (
                "the URL asks for a plain connection, but the server speaks TLS",
                "use the TLS form of the scheme, such as etcds://",
            ),
            Refusal::UntrustedIssuer => (
                "no trusted authority has signed the server's certificate",
                "set ca=PATH in the URL to its authority or to the certificate itself; verify=no disables all checks",
            ),
            Refusal::SelfSigned => (
                "the server's certificate is self-signed",
                "set ca=PATH in the URL to that certificate; verify=no disables all checks",
            ),
            Refusal::CertificateVersion => (
                "the server's certificate uses X.509 version 1",
                "set ca=PATH in the URL to that certificate itself, or issue a version 3 certificate",
            ),
            Refusal::WrongName => (
                "the server's certificate is for another name",
                "connect with a host name that the certificate covers, or add sslmode=verify-ca and ca=PATH",
            ),
            Refusal::Expired => {
                ("the server's certificate has expired", "the server needs a new certificate")
            }
        };
        let error = Error::new(ErrorKind::Denied, format!("TLS failed: {what}")).advice(advice);
        match self {
            Refusal::ClientCertificateRequired | Refusal::ClientCertificateRejected | Refusal::PlainToTls => {
                error
            }
            Refusal::UntrustedIssuer
            | Refusal::SelfSigned
            | Refusal::CertificateVersion
            | Refusal::WrongName
            | Refusal::Expired => error.server_untrusted(),
        }
    }
}

/// Finds the rustls error in a chain of causes.
pub(crate) fn rustls_cause<'a>(error: &'a (dyn StdError + 'static)) -> Option<&'a rustls::Error> {
    if let Some(found) = error.downcast_ref() {
        return Some(found);
    }
    // The `source` of an I/O error skips the error that it wraps.
    match error.downcast_ref::<io::Error>().and_then(io::Error::get_ref) {
        Some(wrapped) => rustls_cause(wrapped),
        None => rustls_cause(error.source()?),
    }
}

/// Returns an error for a TLS failure that a retry cannot fix, and `None` for any other failure.
pub(crate) fn refusal(failure: &(dyn StdError + 'static)) -> Option<Error> {
    Refusal::of(failure).map(Refusal::error)
}

/// Returns an error for a TLS failure that a retry cannot fix, given the text that a library reported for it.
#[must_use]
pub(crate) fn refused(failure: &str) -> Option<Error> {
    Refusal::in_text(failure).map(Refusal::error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cause_is_found_by_its_type_and_not_by_its_text() {
        let wrong_name = rustls::Error::InvalidCertificate(CertificateError::NotValidForName);
        let wrapped =
            Error::new(ErrorKind::Unavailable, "no connection").source_error(io::Error::other(wrong_name));
        assert_eq!(Refusal::of(&wrapped), Some(Refusal::WrongName));
        assert_eq!(Refusal::of(&io::Error::other("not valid for name")), None);
    }

    #[test]
    fn type_and_text_of_an_alert_give_the_same_cause() {
        for alert in CLIENT_REJECTED.into_iter().chain([AlertDescription::CertificateRequired]) {
            let error = rustls::Error::AlertReceived(alert);
            assert!(Refusal::of(&error).is_some(), "{error}");
            assert_eq!(Refusal::of(&error), Refusal::in_text(&error.to_string()), "{error}");
        }
    }
}
