//! Connections that fall silent, lose replies or are cut; and connections over TLS.

use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::time::Instant;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;

use super::*;

const LIMIT: Duration = DEFAULT_REQUEST_LIMIT;

/// A proxy that can fall silent while both ends believe that the connection is alive.
struct Proxy {
    url: String,
    port: Arc<AtomicU16>,
    silent: Arc<AtomicBool>,
    cut: Arc<Notify>,
}

impl Proxy {
    async fn start(server: &Server) -> Proxy {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("redis://{}", listener.local_addr().unwrap());
        let (silent, cut) = (Arc::new(AtomicBool::new(false)), Arc::new(Notify::new()));
        let port = Arc::new(AtomicU16::new(server.port()));
        let proxy = Proxy { url, port: port.clone(), silent: silent.clone(), cut: cut.clone() };
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let server = TcpStream::connect(("127.0.0.1", port.load(Ordering::Acquire))).await.unwrap();
                let (silent, cut) = (silent.clone(), cut.clone());
                // Connections opened after the silence began work.
                let old = !silent.load(Ordering::Acquire);
                tokio::spawn(async move {
                    tokio::select! {
                        () = cut.notified() => {}
                        () = carry(client, server, &silent, old) => {}
                    }
                });
            }
        });
        proxy
    }

    async fn client(&self) -> Redis {
        let background = Background::threads().unwrap();
        Redis::options(&self.url).unwrap().request_limit(LIMIT).connect(&background).await.unwrap()
    }

    /// Drops all further replies on the existing connections; requests still arrive.
    fn swallow_answers(&self) {
        self.silent.store(true, Ordering::Release);
    }

    /// Routes new connections to another server.
    fn lead_to(&self, server: &Server) {
        self.port.store(server.port(), Ordering::Release);
    }

    fn cut(&self) {
        self.cut.notify_waiters();
    }
}

async fn carry(client: TcpStream, server: TcpStream, silent: &AtomicBool, old: bool) {
    let (mut from_client, mut to_client) = client.into_split();
    let (mut from_server, mut to_server) = server.into_split();
    let forth = async {
        let _ = tokio::io::copy(&mut from_client, &mut to_server).await;
    };
    let back = async {
        let mut bytes = vec![0; 4096];
        while let Ok(count @ 1..) = from_server.read(&mut bytes).await {
            let swallow = old && silent.load(Ordering::Acquire);
            if !swallow && to_client.write_all(&bytes[..count]).await.is_err() {
                return;
            }
        }
    };
    // When one end is closed, so is the other.
    tokio::select! {
        () = forth => {}
        () = back => {}
    }
}

/// Waits until the claim of a key has reached the server.
async fn arrived(server: &Server, key: &str) {
    let (mut raw, over) = (server.raw(), Instant::now() + HANG);
    while raw.number(&["EXISTS", key]) == 0 {
        assert!(Instant::now() < over, "the claim does not arrive");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// A proxy that fails over behind an open connection, as those of some services do. The other server has the data, but for
/// the last numbers.
#[tokio::test]
async fn tokens_grow_across_a_fail_over_that_nobody_told() {
    let (first, second) = (Server::start(), Server::start());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("redis://{}", listener.local_addr().unwrap());
    let (moved, port) = (Arc::new(Notify::new()), second.port());
    let (failed_over, begin) = (moved.clone(), first.port());
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let (moved, mut to) = (failed_over.clone(), begin);
            tokio::spawn(async move {
                loop {
                    let mut server = TcpStream::connect(("127.0.0.1", to)).await.unwrap();
                    if to == port {
                        server.write_all(b"HELLO 3\r\n").await.unwrap();
                        assert!(server.read(&mut [0; 4096]).await.unwrap() > 0);
                    }
                    tokio::select! {
                        _ = tokio::io::copy_bidirectional(&mut client, &mut server) => return,
                        () = moved.notified() => to = port,
                    }
                }
            });
        }
    });
    let redis = client_at(&url).await;
    let key = key("a");
    let before = granted(redis.claim(&claim(&key, 1, true)).await.unwrap()).raw;
    let _ = redis.release(&claim(&key, 1, true).stake()).await.unwrap();
    second.raw().text(&["SET", "tenure:token", &(before - 1000).to_string()]);
    moved.notify_waiters();
    // The server's identity is trusted for almost this long.
    tokio::time::sleep(Duration::from_secs(11)).await;
    let mut tries = (2..).map(|owner| claim(&key, owner, true));
    let after = loop {
        let claim = tries.next().unwrap();
        match redis.claim(&claim).await {
            Ok(answer) => break granted(answer).raw,
            Err(error) => {
                assert!(error.may_have_taken_effect(), "{error}");
                let _ = redis.release(&claim.stake()).await.unwrap();
            }
        }
    };
    assert!(after > before, "{after} after {before}");
}

#[tokio::test]
async fn a_silent_line_is_noticed_while_somebody_waits_for_a_message() {
    let server = Server::start();
    let proxy = Proxy::start(&server).await;
    let (holder, waiter) = (client(&server).await, proxy.client().await);
    let key = key("a");
    granted(holder.claim(&claim(&key, 1, true)).await.unwrap());
    let mut waiting = busy(waiter.claim(&claim(&key, 2, true)).await.unwrap());
    proxy.swallow_answers();
    let begin = Instant::now();
    assert_eq!(woken(&mut waiting).await, Woken::Ask);
    assert!(begin.elapsed() < HANG, "{:?}", begin.elapsed());
}

#[tokio::test]
async fn a_swallowed_answer_is_unknown_and_can_be_undone() {
    let server = Server::start();
    let proxy = Proxy::start(&server).await;
    let redis = proxy.client().await;
    let key = key("a");
    proxy.swallow_answers();
    let begin = Instant::now();
    let error = redis.claim(&claim(&key, 1, true)).await.unwrap_err();
    assert!(error.may_have_taken_effect(), "{error}");
    assert!(begin.elapsed() < HANG);
    arrived(&server, "a").await;
    let over = Instant::now() + HANG;
    while redis.release(&claim(&key, 1, true).stake()).await.is_err() {
        assert!(Instant::now() < over);
    }
    assert_eq!(server.raw().number(&["EXISTS", "a"]), 0);
}

/// Right after a reply the timer of the connection's task still runs; after an idle period the task must be woken to start it.
#[tokio::test]
async fn a_swallowed_answer_is_told_right_after_another_and_after_a_rest() {
    let server = Server::start();
    for rest in [Duration::ZERO, LIMIT * 2] {
        let proxy = Proxy::start(&server).await;
        let redis = proxy.client().await;
        let stake = claim(&key("a"), 1, true).stake();
        assert_eq!(redis.release(&stake).await.unwrap(), Released::WasLost);
        tokio::time::sleep(rest).await;
        proxy.swallow_answers();
        let asked = tokio::time::timeout(HANG, redis.release(&stake));
        assert!(asked.await.expect("its limit").unwrap_err().may_have_taken_effect());
    }
}

#[tokio::test]
async fn a_cut_line_makes_what_is_under_way_unknown_and_the_next_request_goes_on() {
    let server = Server::start();
    let proxy = Proxy::start(&server).await;
    let redis = client_at(&proxy.url).await;
    let key = key("a");
    proxy.swallow_answers();
    let first = claim(&key, 1, true);
    let in_flight = redis.claim(&first);
    let cutting = async {
        arrived(&server, "a").await;
        proxy.cut();
    };
    let (answer, ()) = tokio::join!(in_flight, cutting);
    let error = answer.unwrap_err();
    assert!(error.may_have_taken_effect() && error.to_string().contains("closed"), "{error}");
    assert_eq!(redis.release(&first.stake()).await.unwrap(), Released::Released);
    granted(redis.claim(&claim(&key, 2, true)).await.unwrap());
}

/// One connection detects the demotion, and both move to the new primary.
#[tokio::test]
async fn a_server_that_was_made_a_replica_is_left() {
    let (old, new) = (Server::start(), Server::start());
    let proxy = Proxy::start(&old).await;
    let redis = client_at(&proxy.url).await;
    let (before, after) = (claim(&key("a"), 1, true), claim(&key("a"), 2, true));
    let first = granted(redis.claim(&before).await.unwrap());
    proxy.lead_to(&new);
    old.raw().text(&["REPLICAOF", "127.0.0.1", &new.port().to_string()]);
    let refused = redis.claim(&claim(&key("b"), 3, true)).await.unwrap_err();
    assert!(refused.to_string().contains("READONLY") && !refused.may_have_taken_effect(), "{refused}");
    let second = granted(redis.claim(&after).await.unwrap());
    assert!(second.raw > first.raw);
    let renewed = redis.renew(&[before.stake(), after.stake()]).await;
    assert!(matches!(renewed[..], [Renewed::Lost, Renewed::Kept(_)]), "{renewed:?}");
    assert_eq!(new.raw().text(&["CLIENT", "LIST"]).matches("name=tenure").count(), 2);
}

/// What the old server granted is not confirmed by replicas of the new one.
#[tokio::test]
async fn replicas_of_another_server_do_not_count() {
    let (old, new) = (Server::start(), Server::start_with(&["--repl-diskless-sync-delay", "0"]));
    let replica = Server::start_with(&["--replicaof", "127.0.0.1", &new.port().to_string()]);
    let proxy = Proxy::start(&old).await;
    let url = format!("{}?min_replicas=1&ack_timeout=2s&timeout=60s", proxy.url);
    let redis = Redis::options(&url).unwrap().connect(&Background::threads().unwrap()).await.unwrap();
    let alone = redis.claim(&claim(&key("a"), 1, true)).await.unwrap_err();
    assert!(alone.to_string().contains("0 of the 1") && !alone.may_have_taken_effect(), "{alone}");
    let mut raw = new.raw();
    raw.text(&["SET", "b", "1"]);
    assert_eq!(raw.number(&["WAIT", "1", "60000"]), 1);
    // The connection that runs WAIT reconnects first.
    proxy.lead_to(&new);
    let clients = old.raw().text(&["CLIENT", "LIST"]);
    let waiting = clients.lines().find(|line| line.contains("cmd=wait")).unwrap();
    let id = waiting.strip_prefix("id=").and_then(|rest| rest.split(' ').next()).unwrap();
    old.raw().number(&["CLIENT", "KILL", "ID", id]);
    let error = redis.claim(&claim(&key("a"), 2, true)).await.unwrap_err();
    assert!(error.may_have_taken_effect() && error.to_string().contains("another server"), "{error}");
    assert_eq!(old.raw().number(&["EXISTS", "a"]), 1);
    let held = claim(&key("a"), 3, true);
    granted(redis.claim(&held).await.unwrap());
    assert_eq!(new.raw().number(&["EXISTS", "a"]), 1);
    // Records are waited for, too.
    let record = Record(b"done".to_vec());
    redis.note(&held.stake(), &record).await.unwrap();
    drop(replica);
    let error = redis.note(&held.stake(), &record).await.unwrap_err();
    assert!(error.kind() == ErrorKind::Unavailable && error.may_have_taken_effect(), "{error}");
}

#[tokio::test]
async fn a_dropped_release_is_carried_out() {
    let (server, redis, key) = start().await;
    granted(redis.claim(&claim(&key, 1, true)).await.unwrap());
    // Also where the script has to be sent again.
    server.raw().text(&["SCRIPT", "FLUSH"]);
    let stake = claim(&key, 1, true).stake();
    let mut release = redis.release(&stake);
    let _ = std::future::poll_fn(|cx| std::task::Poll::Ready(release.as_mut().poll(cx).is_ready())).await;
    drop(release);
    let over = Instant::now() + HANG;
    while server.raw().number(&["EXISTS", "a"]) == 1 {
        assert!(Instant::now() < over);
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn a_dropped_claim_that_was_not_sent_never_is() {
    let mut server = Server::start();
    let redis = client(&server).await;
    let (gone, stays) = (key("gone"), key("stays"));
    server.kill();
    // Makes the client notice the broken connection.
    let _ = tokio::time::timeout(DEFAULT_REQUEST_LIMIT, redis.release(&claim(&gone, 9, true).stake())).await;
    let first = claim(&gone, 1, true);
    let mut dropped = redis.claim(&first);
    let _ = std::future::poll_fn(|cx| std::task::Poll::Ready(dropped.as_mut().poll(cx).is_ready())).await;
    drop(dropped);
    let second = claim(&stays, 2, true);
    let carried = redis.claim(&second);
    let running = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        server.run();
    };
    let (answer, ()) = tokio::join!(carried, running);
    granted(answer.unwrap());
    assert_eq!(server.raw().number(&["EXISTS", "gone"]), 0);
}

/// By default Redis requires a client certificate. The server's certificate follows the recipe in the Redis manual, with a name
/// that no client uses.
#[tokio::test]
async fn a_server_that_wants_a_certificate_gets_one() {
    let certified = rcgen::generate_simple_self_signed(vec!["Generic-cert".to_owned()]).unwrap();
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).to_str().unwrap().to_owned();
    std::fs::write(path("cert.pem"), certified.cert.pem()).unwrap();
    std::fs::write(path("key.pem"), certified.signing_key.serialize_pem()).unwrap();
    let port = Server::free_port().to_string();
    let (cert, secret) = (path("cert.pem"), path("key.pem"));
    let files = ["--tls-cert-file", &cert, "--tls-key-file", &secret, "--tls-ca-cert-file", &cert];
    let _server = Server::start_with(&[&["--tls-port", &port], &files[..]].concat());
    let url = format!("rediss://127.0.0.1:{port}?timeout=60s&ca={cert}");
    let background = Background::threads().unwrap();
    let error = open(&url, &background).await.map(|_| ()).unwrap_err();
    assert!(error.kind() == ErrorKind::Denied && error.to_string().contains("cert=PATH"), "{error}");
    let redis = open(&format!("{url}&cert={cert}&key={secret}"), &background).await.unwrap();
    granted(redis.claim(&claim(&key("a"), 1, true)).await.unwrap());
    // Trusting another certificate does not admit this server.
    let other = rcgen::generate_simple_self_signed(vec!["other".to_owned()]).unwrap();
    std::fs::write(path("other.pem"), other.cert.pem()).unwrap();
    let error =
        open(&format!("rediss://127.0.0.1:{port}?timeout=60s&ca={}", path("other.pem")), &background).await;
    assert_eq!(error.map(|_| ()).unwrap_err().kind(), ErrorKind::Denied);
}

#[tokio::test]
async fn tls_is_spoken_and_the_certificate_is_checked() {
    let certified = rcgen::generate_simple_self_signed(vec!["localhost".to_owned()]).unwrap();
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).to_str().unwrap().to_owned();
    std::fs::write(path("cert.pem"), certified.cert.pem()).unwrap();
    std::fs::write(path("key.pem"), certified.signing_key.serialize_pem()).unwrap();
    let tls_port = Server::free_port().to_string();
    let (cert, secret) = (path("cert.pem"), path("key.pem"));
    let _server = Server::start_with(&[
        "--tls-port",
        &tls_port,
        "--tls-cert-file",
        &cert,
        "--tls-key-file",
        &secret,
        "--tls-auth-clients",
        "no",
        "--tls-ca-cert-file",
        &cert,
    ]);
    let url = format!("rediss://localhost:{tls_port}?timeout=60s");
    let background = Background::threads().unwrap();
    let error = open(&url, &background).await.map(|_| ()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Denied, "{error}");
    assert!(error.to_string().contains("ca=PATH"), "{error}");
    drop(open(&format!("{url}&verify=no"), &background).await.unwrap());

    let redis = open(&format!("{url}&ca={cert}"), &background).await.unwrap();
    let key = key("a");
    granted(redis.claim(&claim(&key, 1, true)).await.unwrap());
    let mut waiting = busy(redis.claim(&claim(&key, 2, true)).await.unwrap());
    let _ = redis.release(&claim(&key, 1, true).stake()).await.unwrap();
    pushed(&mut waiting).await;
}

/// A cluster and sentinels name a server by its address, where its certificate is for a name.
#[tokio::test]
async fn a_certificate_may_be_for_another_name_of_the_server() {
    let mut about = rcgen::CertificateParams::new(Vec::new()).unwrap();
    about.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let (authority, secret) = (rcgen::KeyPair::generate().unwrap(), rcgen::KeyPair::generate().unwrap());
    let root = about.self_signed(&authority).unwrap();
    let issuer = rcgen::Issuer::new(about, authority);
    let named = rcgen::CertificateParams::new(vec!["redis.example".to_owned()]).unwrap();
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).to_str().unwrap().to_owned();
    std::fs::write(path("ca.pem"), root.pem()).unwrap();
    std::fs::write(path("cert.pem"), named.signed_by(&secret, &issuer).unwrap().pem()).unwrap();
    std::fs::write(path("key.pem"), secret.serialize_pem()).unwrap();
    let port = Server::free_port().to_string();
    let (ca, cert, secret) = (path("ca.pem"), path("cert.pem"), path("key.pem"));
    let files = ["--tls-cert-file", &cert, "--tls-key-file", &secret, "--tls-ca-cert-file", &ca];
    let _server =
        Server::start_with(&[&["--tls-port", &port, "--tls-auth-clients", "no"], &files[..]].concat());
    let mut options = Redis::options(&format!("rediss://127.0.0.1:{port}?ca={ca}")).unwrap();
    let error = handshake::open(&options).await.map(|_| ()).unwrap_err();
    assert!(error.kind() == ErrorKind::Denied && error.to_string().contains("connect by a name"), "{error}");
    options.aliases = vec!["other.example".to_owned(), "redis.example".to_owned()];
    handshake::open(&options).await.map(|_| ()).unwrap();
}

/// A request whose time ran out while it waited for a socket fails, but the new socket is kept.
#[tokio::test]
async fn a_new_line_is_not_given_up_for_what_was_asked_before_it() {
    let server = Server::start();
    let options = Redis::options(&server.url()).unwrap().request_limit(LIMIT);
    let shared = Connection::for_renewals(&options, &Arc::default(), &tokio::runtime::Handle::current());
    shared.lock().enqueue(Request::one(b"PING\r\n".to_vec())).unwrap();
    let (_reader, writer) = handshake::open(&options).await.unwrap();
    tokio::time::sleep(LIMIT * 2).await;
    let before = tokio::time::Instant::now();
    shared.lock().begin(writer, None);
    std::future::poll_fn(|cx| std::task::Poll::Ready(shared.poll_write(true, cx).map(drop))).await.unwrap();
    assert!(shared.lock().has_in_flight());
    assert!(!shared.lock().check_limits(before).1);
    let now = tokio::time::Instant::now();
    assert!(shared.lock().check_limits(now + LIMIT * 4).1, "one that stays silent is given up");
}
