//! Verifies a server's certificate.

use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{
    CryptoProvider, verify_tls12_signature, verify_tls13_signature, verify_tls13_signature_with_raw_key,
};
use rustls::pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::{CertificateError, DigitallySignedStruct, PeerMisbehaved, SignatureScheme};

/// Verifies a server's certificate in the standard way, but also accepts a certificate that the user has named in
/// `ca=`.
///
/// Server manuals often suggest a self-signed certificate, which no authority vouches for. In every mode, the server
/// must still prove that it has the certificate's private key.
#[derive(Debug)]
pub(super) struct Verifier {
    /// The standard verifier, if there is at least one trusted root.
    pub(super) webpki: Option<Arc<WebPkiServerVerifier>>,
    /// The certificates from `ca=`. An exact match is accepted without checking its name or its validity period.
    pub(super) pinned: Vec<CertificateDer<'static>>,
    pub(super) unchecked: bool,
    pub(super) any_name: bool,
    pub(super) provider: Arc<CryptoProvider>,
}

impl Verifier {
    /// Whether a certificate is accepted without looking at its contents. Only its public key then matters, so it may
    /// have X.509 version 1, which the standard verifier cannot parse.
    fn accepts_as_is(&self, certificate: &CertificateDer<'_>) -> bool {
        self.unchecked || self.pinned.contains(certificate)
    }
}

fn public_key(
    certificate: &CertificateDer<'_>,
) -> Result<SubjectPublicKeyInfoDer<'static>, CertificateError> {
    let anchor = webpki::anchor_from_trusted_cert(certificate).map_err(|_| CertificateError::BadEncoding)?;
    Ok(webpki::spki_for_anchor(&anchor))
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> std::result::Result<ServerCertVerified, rustls::Error> {
        if self.accepts_as_is(end_entity) {
            return Ok(ServerCertVerified::assertion());
        }
        let Some(webpki) = &self.webpki else { return Err(CertificateError::UnknownIssuer.into()) };
        match webpki.verify_server_cert(end_entity, intermediates, name, ocsp, now) {
            // The name is checked last, so all other checks have passed.
            Err(rustls::Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) if self.any_name => Ok(ServerCertVerified::assertion()),
            verified => verified,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        end_entity: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> std::result::Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        if !self.accepts_as_is(end_entity) {
            return verify_tls12_signature(message, end_entity, signed, algorithms);
        }
        // rustls verifies against a bare key only for TLS 1.3. In TLS 1.2, a scheme can stand for several algorithms.
        let Some((_, candidates)) = algorithms.mapping.iter().find(|(scheme, _)| *scheme == signed.scheme)
        else {
            return Err(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme.into());
        };
        let key = public_key(end_entity)?;
        let key = webpki::RawPublicKeyEntity::try_from(&key).map_err(|_| CertificateError::BadEncoding)?;
        if candidates
            .iter()
            .any(|algorithm| key.verify_signature(*algorithm, message, signed.signature()).is_ok())
        {
            Ok(HandshakeSignatureValid::assertion())
        } else {
            Err(CertificateError::BadSignature.into())
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        end_entity: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> std::result::Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        if self.accepts_as_is(end_entity) {
            verify_tls13_signature_with_raw_key(message, &public_key(end_entity)?, signed, algorithms)
        } else {
            verify_tls13_signature(message, end_entity, signed, algorithms)
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}
