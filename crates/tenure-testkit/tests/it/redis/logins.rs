//! Logins: permissions, rotated passwords, certificates, and the server's Unix socket.

use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use tenure::engine::Credentials;
use tenure::{Error, Released};
use tenure_lab::server::Sentinel;

use super::*;
use crate::support::take_a_turn;

async fn refused(url: &str) -> Error {
    let error = open(patient(url)).await.unwrap_err();
    assert!(!format!("{error:?}").contains("s3cret"), "{error:?}");
    error
}

/// Returns the ACL line that users copy from the manual.
fn documented_permissions() -> &'static str {
    let page = include_str!("../../../../../docs/engines/redis.md");
    let (_, line) = page.split_once(" on >password ").unwrap();
    line.split_once("```").unwrap().0
}

/// Gives a user only these permissions, and returns its URL.
fn user(server: &RedisServer, rights: &str) -> String {
    run(server, &format!("ACL SETUSER bob reset resetchannels on >s3cret {rights}"));
    format!("redis://bob:s3cret@{}", server.address())
}

/// Every documented permission is needed. If one is missing, the error names it, at connect or on its first use.
#[tokio::test]
async fn each_documented_permission_is_named_when_it_is_missing() {
    let server = server(&[]);
    let rights: Vec<_> = documented_permissions().split_whitespace().collect();
    assert!(rights.len() > 30, "{rights:?}");
    // The client cannot know which keys a user may lock. HELLO is always allowed; a refused PING is a reply too.
    let silent = ["~orders/*", "+hello", "+ping"];
    for taken in rights.iter().filter(|right| !silent.contains(right)) {
        let others: Vec<_> = rights.iter().copied().filter(|right| right != taken).collect();
        let url = user(&server, &others.join(" ")) + if *taken == "+select" { "/1" } else { "" };
        if !["+scan", "+getrange"].contains(taken) {
            let error = tenure::connect(format!("{url}?timeout=60s")).await.expect_err(taken);
            assert_error(&error, ErrorKind::Denied, taken);
            assert!(error.to_string().starts_with("connect on redis: "), "{error}");
            continue;
        }
        let redis = client(&format!("{url}?restart_wait=0")).await;
        let mine = acquire_request("orders/1", 1, ALONE);
        redis.granted(&mine).await;
        assert_error(&redis.list("orders/", None).await.unwrap_err(), ErrorKind::Denied, &taken[1..]);
        redis.released(&mine).await;
    }
}

#[tokio::test]
async fn the_documented_permissions_allow_records_and_listings_but_neither_other_keys_nor_replicas() {
    let server = server(&[]);
    let url = user(&server, documented_permissions());
    let redis = client(&format!("{url}?restart_wait=0")).await;
    let mine = acquire_request("orders/1", 1, ALONE);
    redis.granted(&mine).await;
    redis.write_record(&mine.lock_entry(), &Record(b"x".to_vec())).await.unwrap();
    assert_eq!(redis.list("orders/", None).await.unwrap().keys, [mine.key]);
    assert_refused(&redis.fails(&acquire_request("secret/1", 2, ALONE)).await, ErrorKind::Denied, "");
    assert_error(&refused(&format!("{url}?min_replicas=1")).await, ErrorKind::Denied, "+wait");
}

#[tokio::test]
async fn a_listing_of_records_needs_the_permission_for_their_locks() {
    let server = server(&[]);
    let admin = client(&format!("redis://{}?restart_wait=0", server.address())).await;
    let foreign = acquire_request("billing/1", 1, ALONE);
    admin.granted(&foreign).await;
    admin.write_record(&foreign.lock_entry(), &Record(b"x".to_vec())).await.unwrap();
    admin.released(&foreign).await;
    let redis = client(&user(&server, documented_permissions())).await;
    assert_eq!(redis.list_records("", None).await.unwrap_err().kind(), ErrorKind::Denied);
    assert!(redis.list_records("orders/", None).await.unwrap().records.is_empty());
}

/// A password is rotated repeatedly, as the manual describes, and both connections are cut each time. No acquire fails
/// and no lease is lost. A callback that returns the old password is denied until it returns the new one.
#[tokio::test]
async fn rotating_the_password_fails_no_request() {
    let server = server(&[]);
    run(&server, "ACL SETUSER bob reset on >pw0 ~* &* +@all");
    let password = Arc::new(Mutex::new("pw0".to_owned()));
    let calls = Arc::new(AtomicUsize::new(0));
    let asked = password.clone();
    let counted = calls.clone();
    let background = Background::threads().unwrap();
    let credentials = move || {
        counted.fetch_add(1, Ordering::SeqCst);
        Some(Credentials { user: Some("bob".to_owned()), password: asked.lock().unwrap().clone() })
    };
    let redis = Arc::new(patient(&url(&server)).credentials(credentials).connect(&background).await.unwrap());
    let tenure = Tenure::with_background(redis.clone(), background);
    let lease = tenure.mutex("kept").ttl(Duration::from_secs(6)).acquire().await.unwrap();
    for round in 1..=3 {
        run(&server, &format!("ACL SETUSER bob >pw{round}"));
        *password.lock().unwrap() = format!("pw{round}");
        run(&server, &format!("ACL SETUSER bob <pw{}", round - 1));
        let before = calls.load(Ordering::SeqCst);
        assert!(number(&server, "CLIENT KILL USER bob") >= 1);
        until("both connections are opened again", HANG, async || {
            // The next renewal reopens one connection, and this request the other. It may fail if it is written to the
            // cut socket.
            let _ = tenure.inspect("other").await;
            calls.load(Ordering::SeqCst) >= before + 2
        })
        .await;
        take_a_turn(tenure.mutex("other")).await;
        assert!(lease.is_held());
    }
    assert_eq!(lease.release().await.unwrap(), Released::Released);

    run(&server, "ACL SETUSER bob resetpass >last");
    run(&server, "CLIENT KILL USER bob");
    // The first may be written before the closed socket is noticed.
    let errors = [
        redis.fails(&acquire_request("a", 1, ALONE)).await,
        redis.fails(&acquire_request("a", 2, ALONE)).await,
    ];
    assert_eq!(errors[1].kind(), ErrorKind::Denied, "{errors:?}");
    *password.lock().unwrap() = "last".to_owned();
    redis.granted(&acquire_request("a", 3, ALONE)).await;
}

#[tokio::test]
async fn a_server_that_is_down_is_named() {
    let server = server(&[]);
    server.kill();
    assert_error(&refused(&url(&server)).await, ErrorKind::Unavailable, &server.address().to_string());
}

/// A server with this certificate, and its URL.
fn tls_server(certificate: &str, key: &KeyPair, options: RedisOptions) -> (RedisServer, String) {
    let server = RedisServer::start(RedisOptions { tls: true, ..options }).unwrap();
    std::fs::write(server.certificate(), certificate).unwrap();
    std::fs::write(server.folder().join("key.pem"), key.serialize_pem()).unwrap();
    server.restart(Data::Dropped).unwrap();
    let url = format!("rediss://{}", server.tls_address().unwrap());
    (server, url)
}

/// By default Redis requires a client certificate. The server's certificate follows the recipe in the Redis manual,
/// with a name that no client uses.
#[tokio::test]
async fn both_sides_check_certificates() {
    let [made, other] =
        ["Generic-cert", "other"].map(|name| rcgen::generate_simple_self_signed([name.to_owned()]).unwrap());
    let extra = vec!["--tls-auth-clients".to_owned(), "yes".to_owned()];
    let (server, url) =
        tls_server(&made.cert.pem(), &made.signing_key, RedisOptions { extra, ..Default::default() });
    let folder = server.folder().display();
    let ca = format!("ca={folder}/certificate.pem");
    assert_error(&refused(&format!("{url}?{ca}")).await, ErrorKind::Denied, "cert=PATH");
    let url = format!("{url}?restart_wait=0&cert={folder}/certificate.pem&key={folder}/key.pem");
    assert_error(&refused(&url).await, ErrorKind::Denied, "ca=PATH");
    // Trusting another certificate does not admit this server.
    std::fs::write(server.folder().join("other.pem"), other.cert.pem()).unwrap();
    assert_eq!(refused(&format!("{url}&ca={folder}/other.pem")).await.kind(), ErrorKind::Denied);
    client(&format!("{url}&verify=no")).await.granted(&acquire_request("a", 1, ALONE)).await;
    client(&format!("{url}&{ca}")).await.granted(&acquire_request("b", 2, ALONE)).await;
}

/// Sentinels name a server by its address, where its certificate is for one of their names.
#[tokio::test]
async fn a_certificate_may_be_for_another_name_of_the_server() {
    let mut about = CertificateParams::new(Vec::new()).unwrap();
    about.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    about.distinguished_name.push(rcgen::DnType::CommonName, "authority");
    let authority = KeyPair::generate().unwrap();
    let key = KeyPair::generate().unwrap();
    let root = about.self_signed(&authority).unwrap().pem();
    let named = CertificateParams::new(["redis.example".to_owned()]).unwrap();
    let chain = named.signed_by(&key, &Issuer::new(about, authority)).unwrap().pem() + &root;
    let options = RedisOptions { password: Some("s3cret".to_owned()), ..Default::default() };
    let (server, url) = tls_server(&chain, &key, options);
    std::fs::write(server.folder().join("root.pem"), root).unwrap();
    let ca = format!("ca={}/root.pem", server.folder().display());
    assert_error(
        &refused(&format!("{url}?{ca}")).await,
        ErrorKind::Denied,
        "connect with a host name that the certificate covers",
    );

    let sentinel = Sentinel::secured(&server, "s3cret").unwrap();
    let port = sentinel.tls_address().port();
    let hosts = format!("other.example:{port},redis.example:{port}");
    let url =
        format!("rediss+sentinel://:s3cret@{hosts}?restart_wait=0&master=main&sentinel_password=s3cret&{ca}");
    let here = |_host, port| tokio::net::TcpStream::connect(("127.0.0.1", port));
    open(patient(&url).dialer(here)).await.unwrap().granted(&acquire_request("a", 1, ALONE)).await;
}

async fn refused_at(socket: &Path) -> Error {
    let url = format!("redis+unix://:s3cret@{}?restart_wait=0&timeout=60s", socket.display());
    let error = tenure::connect(url).await.unwrap_err();
    assert!(!format!("{error:?}").contains("s3cret"), "{error:?}");
    assert!(error.to_string().starts_with("connect on redis: "), "{error}");
    error
}

#[tokio::test]
async fn the_error_for_a_path_that_is_not_a_socket_names_it() {
    let folder = tempfile::tempdir().unwrap();
    let missing = folder.path().join("missing.sock");
    // It may appear when the server starts.
    let error = refused_at(&missing).await;
    for part in [missing.to_str().unwrap(), "No such file", "check the path"] {
        assert_error(&error, ErrorKind::Unavailable, part);
    }
    let file = folder.path().join("file");
    std::fs::write(&file, "").unwrap();
    for path in [file.as_path(), folder.path()] {
        assert_error(
            &refused_at(path).await,
            ErrorKind::Invalid,
            &format!("{} is not a socket", path.display()),
        );
    }
    assert_eq!(refused_at(&folder.path().join("x".repeat(200))).await.kind(), ErrorKind::Invalid);
}

#[tokio::test]
async fn a_user_connects_through_the_socket_and_reconnects_after_a_restart() {
    let options = RedisOptions { unix: true, password: Some("right".to_owned()), ..Default::default() };
    let server = RedisServer::start(options).unwrap();
    assert_eq!(refused_at(&server.socket()).await.kind(), ErrorKind::Denied, "a wrong password");
    let url = format!("redis+unix://default:right@{}?restart_wait=0&db=3", server.socket().display());
    let redis = open(Redis::options(&url).unwrap()).await.unwrap();
    redis.granted(&acquire_request("a", 1, ALONE)).await;
    assert_eq!(server.raw(3).unwrap().demand(&["EXISTS", "a"]).unwrap(), Value::Int(1));
    server.kill();
    assert_eq!(refused_at(&server.socket()).await.kind(), ErrorKind::Unavailable, "the socket is left");
    assert_eq!(redis.fails(&acquire_request("b", 2, ALONE)).await.kind(), ErrorKind::Unavailable);
    server.restart(Data::Dropped).unwrap();
    // The delay between attempts to connect can use up half of a request's timeout.
    until("the client has reconnected", HANG, async || redis.inspect(&key("b")).await.is_ok()).await;
    redis.granted(&acquire_request("b", 3, ALONE)).await;
}
