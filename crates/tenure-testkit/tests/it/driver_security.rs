//! Requests for security in the settings that a program passes from or to a database driver.

use sqlx::mysql::{MySqlConnectOptions, MySqlSslMode};
use sqlx::postgres::PgSslMode;
use tenure::engine::{mysql, postgres};
use tenure::{Background, ErrorKind};
use tenure_testkit::harness::PostgresHarness;

#[test]
fn sqlx_checks_the_host_name_if_no_authority_is_named() {
    let options = postgres::Postgres::options("postgres://localhost/d?sslmode=verify-ca&ca=system").unwrap();
    assert!(matches!(options.for_sqlx()[0].get_ssl_mode(), PgSslMode::VerifyFull));
    let options = mysql::Mysql::options("mysql://localhost/d?ssl-mode=VERIFY_CA").unwrap();
    assert!(matches!(options.login().get_ssl_mode(), MySqlSslMode::VerifyIdentity));
    let login = MySqlConnectOptions::new().ssl_mode(MySqlSslMode::VerifyCa);
    let mode = |login| mysql::Options::from_login(login).login().get_ssl_mode();
    assert!(matches!(mode(login.clone()), MySqlSslMode::VerifyIdentity));
    assert!(matches!(mode(login.ssl_ca("ca.pem")), MySqlSslMode::VerifyCa));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_postgres_configuration_that_requires_tls_never_connects_in_plain_text() {
    let harness = PostgresHarness::plain();
    let config = format!("{}?sslmode=require", harness.server().url()).parse().unwrap();
    let connected = postgres::Options::from_config(config).connect(&Background::threads().unwrap()).await;
    let error = connected.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Invalid, "{error}");
}
