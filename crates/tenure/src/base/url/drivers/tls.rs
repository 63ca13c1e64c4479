//! The TLS parameters of other drivers. They mean the same on every store that has a server.

use super::Rule::{Ignore, Only, Reject, Rename, Tls};
use super::{FALSE, Table, TlsRule};

const VERSIONS: &str = "Tenure negotiates TLS 1.2 or 1.3, so restrict the version on the server";
/// The lists of versions that allow TLS 1.2.
const LISTS_WITH_TLS_1_2: &[&str] = &[
    "tlsv1.2",
    "tlsv1.2,tlsv1.3",
    "tlsv1.3,tlsv1.2",
    "tlsv1.1,tlsv1.2",
    "tlsv1,tlsv1.1,tlsv1.2",
    "tlsv1,tlsv1.1,tlsv1.2,tlsv1.3",
];

pub(super) const TABLE: Table = &[
    (Rename("ca"), "sslrootcert ssl_ca ssl_ca_certs ssl_ca_file cafile cacert serverSslCert tls_ca_file"),
    (Rename("cert"), "sslcert ssl_certfile tls_cert_file"),
    (Rename("key"), "sslkey ssl_keyfile tls_key_file"),
    (Tls(TlsRule::Mode), "sslmode ssl useSSL sslaccept tls"),
    (Tls(TlsRule::Require), "requireSSL"),
    (
        Tls(TlsRule::Verify),
        "verifyServerCertificate ssl_verify_cert ssl_verify_server_cert rejectUnauthorized",
    ),
    (Tls(TlsRule::VerifyName), "ssl_check_hostname ssl_verify_identity"),
    (Tls(TlsRule::SkipVerification), "skip_verify insecure_skip_verify trustServerCertificate"),
    (Tls(TlsRule::CertificateRequirement), "ssl_cert_reqs"),
    (Tls(TlsRule::Negotiation), "sslnegotiation"),
    // Python writes TLS 1.2 as 771.
    (Only(&["tlsv1", "tlsv1.1", "tlsv1.2", "771"], VERSIONS), "ssl_min_protocol_version ssl_min_version"),
    (Only(&["tlsv1.3"], VERSIONS), "ssl_max_protocol_version"),
    (
        Only(LISTS_WITH_TLS_1_2, VERSIONS),
        "tlsVersions tls_version enabledTLSProtocols enabledSslProtocolSuites",
    ),
    (
        Reject("remove it, and restrict the cipher suites on the server"),
        "ssl_cipher ssl_ciphers tlsCiphersuites enabledSSLCipherSuites",
    ),
    (
        Only(FALSE, "Tenure does not check whether a certificate was revoked"),
        "sslcrl sslcrldir ssl_crlpath ssl_validate_ocsp ssl_validate_ocsp_stapled ssl_ocsp_expected_cert",
    ),
    (
        Reject("put the trusted certificates into one PEM file, and use ca=PATH"),
        "ssl_ca_path ssl_ca_data trustStore trustStorePassword trustStoreType trustCertificateKeyStoreUrl
         trustCertificateKeyStorePassword trustCertificateKeyStoreType",
    ),
    (
        Reject("use cert=PATH and key=PATH, with PEM files that have no passphrase"),
        "sslpassword sslpasswordcallback ssl_key_password sslidentity sslinline keyStore keyStorePassword
         keyStoreType keyPassword clientCertificateKeyStoreUrl clientCertificateKeyStorePassword
         clientCertificateKeyStoreType",
    ),
    (
        Reject("remove it; Tenure verifies the certificate against the host of the URL"),
        "sslhostnameverifier tls-sni-servername tls_server_name ssl_include_verify_flags ssl_exclude_verify_flags",
    ),
    (Ignore, "sslcompression sslsni sslkeylogfile sslResponseTimeout"),
];
