//! Replies that come from a gateway in front of the API server, or that only an overloaded server sends.

use std::collections::VecDeque;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use rustls::{ServerConfig, ServerConnection, StreamOwned};
use serde_json::{Value, json};
use tenure::ErrorKind;
use tenure::engine::cas::{CellStore, Write as CellWrite, Written};
use tenure_kubernetes::LeaseStore;
use tenure_lab::server::KubernetesServer;
use tenure_testkit::harness::CasDeployment;

use crate::site::{HOUR, Site, acquire, assert_error, connect};

/// The delay that the gateway asks for when it throttles a client.
const RETRY_AFTER: Duration = Duration::from_secs(7);

/// What the gateway does with one request.
#[derive(Clone, Copy, Debug)]
enum Action {
    Forward,
    Reply(u16),
    Disconnect,
}

/// The faults of a gateway that forwards requests as the administrator.
#[derive(Default)]
pub(crate) struct Faults {
    /// Unless it is zero, the status with which the gateway itself replies.
    status: AtomicU16,
    /// The number of further requests that are denied as by a server that has not loaded its Roles.
    denials: AtomicUsize,
    omits_date: AtomicBool,
    /// Whether each write is sent twice, and the client gets the second reply.
    pub(crate) repeats_writes: AtomicBool,
    /// The actions for the next requests.
    script: Mutex<VecDeque<Action>>,
    requests: AtomicUsize,
    /// The request lines and headers that have arrived.
    pub(crate) lines: Mutex<Vec<String>>,
}

trait Stream: Read + Write {}

impl<T: Read + Write> Stream for T {}

/// Starts a gateway that speaks plain HTTP, and returns its faults and the URL that leads through it.
pub(crate) fn start(site: &Site) -> (Arc<Faults>, String) {
    let (faults, address) = listen(site, None);
    let kubeconfig = site.kubeconfig(&json!({"server": format!("http://{address}")}), &json!({}));
    (faults, KubernetesServer::url_of(&kubeconfig))
}

/// Starts a gateway that runs until the process ends. It is also an HTTP proxy, whose tunnels all lead to itself.
pub(crate) fn listen(site: &Site, tls: Option<ServerConfig>) -> (Arc<Faults>, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let faults = Arc::new(Faults::default());
    let gateway = Gateway { server: site.server().clone(), faults: faults.clone(), tls: tls.map(Arc::new) };
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            // A client may close a connection without using it.
            let _ = stream.and_then(|mut stream| gateway.accept(&mut stream));
        }
    });
    (faults, address)
}

struct Gateway {
    server: Arc<KubernetesServer>,
    faults: Arc<Faults>,
    tls: Option<Arc<ServerConfig>>,
}

impl Gateway {
    fn accept(&self, stream: &mut dyn Stream) -> io::Result<()> {
        let Some(tls) = &self.tls else { return self.serve(stream) };
        self.serve(&mut StreamOwned::new(ServerConnection::new(tls.clone()).unwrap(), stream))
    }

    fn serve(&self, stream: &mut dyn Stream) -> io::Result<()> {
        let Gateway { server, faults, .. } = self;
        let (method, path, body) = self.read_request(stream)?;
        if method == "CONNECT" {
            stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n")?;
            return self.accept(stream);
        }
        faults.requests.fetch_add(1, SeqCst);
        if method != "GET" && faults.repeats_writes.load(SeqCst) {
            server.request(&method, &path, body.as_ref())?;
        }
        let status = match faults.script.lock().unwrap().pop_front() {
            None | Some(Action::Forward) => faults.status.load(SeqCst),
            Some(Action::Reply(status)) => status,
            Some(Action::Disconnect) => return Ok(()),
        };
        let is_denied = faults.denials.load(SeqCst) > 0;
        faults.denials.fetch_sub(usize::from(is_denied), SeqCst);
        let denial = r#"User "a" cannot get resource "leases" in API group "coordination.k8s.io""#;
        let (status, reply) = match status {
            0 if is_denied => (403, json!({"kind": "Status", "message": denial})),
            0 => server.request(&method, &path, body.as_ref())?,
            status => (status, json!({"message": "the gateway's page"})),
        };
        let reply = reply.to_string();
        let mut headers = vec!["Connection: close".to_owned(), format!("Content-Length: {}", reply.len())];
        if !faults.omits_date.load(SeqCst) {
            headers.push(format!("Date: {}", httpdate::fmt_http_date(SystemTime::now())));
        }
        if status == 429 {
            headers.push(format!("Retry-After: {}", RETRY_AFTER.as_secs()));
        }
        stream.write_all(format!("HTTP/1.1 {status} \r\n{}\r\n\r\n{reply}", headers.join("\r\n")).as_bytes())
    }

    fn read_request(&self, stream: &mut dyn Stream) -> io::Result<(String, String, Option<Value>)> {
        let mut reader = BufReader::new(stream);
        let head: Vec<_> =
            reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
        self.faults.lines.lock().unwrap().extend_from_slice(&head);
        let start: Vec<_> = head.first().ok_or(io::ErrorKind::UnexpectedEof)?.split(' ').collect();
        let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        let mut body = vec![0; length.unwrap_or(0)];
        reader.read_exact(&mut body)?;
        Ok((start[0].to_owned(), start[1].to_owned(), serde_json::from_slice(&body).ok()))
    }
}

fn create() -> CellWrite {
    CellWrite::new("key".to_owned(), None, "{}".to_owned())
}

#[tokio::test]
async fn throttling_and_failures_are_reported_and_never_retried_by_the_library() {
    let site = Site::new().await;
    let (faults, url) = start(&site);
    let store = LeaseStore::open(&format!("{url}&timeout=60s")).await.unwrap();
    assert!(!store.verifies_server());
    faults.requests.store(0, SeqCst);

    faults.status.store(429, SeqCst);
    assert_eq!(store.write(&create()).await.unwrap(), Written::Rejected { pause: RETRY_AFTER });
    assert_error(&store.read("key").await.unwrap_err(), ErrorKind::Unavailable, &["throttling"]);
    for status in [500, 503, 504] {
        faults.status.store(status, SeqCst);
        let error = store.write(&create()).await.unwrap_err();
        assert!(error.is_unavailable() && error.may_have_taken_effect(), "{error}");
    }
    assert_eq!(faults.requests.load(SeqCst), 5);
}

#[tokio::test]
async fn a_write_that_could_not_connect_has_surely_not_happened() {
    let site = Site::new().await;
    let proxy = site.proxy();
    let store = LeaseStore::open(&format!("{}&timeout=60s", site.url(proxy.address()))).await.unwrap();
    proxy.refuse(true);
    proxy.cut();
    // This uses up the pooled connection, on which a request may have been sent.
    store.read("key").await.unwrap_err();
    let error = store.write(&create()).await.unwrap_err();
    assert!(error.is_unavailable() && !error.may_have_taken_effect(), "{error}");
}

#[tokio::test]
async fn a_gateways_own_reply_is_not_a_missing_lease() {
    let site = Site::new().await;
    let (faults, url) = start(&site);
    let tenure = connect(&url).await.unwrap();
    let lease = acquire(&tenure, "key", HOUR).await;
    for status in [200, 404] {
        faults.status.store(status, SeqCst);
        let expected = ["did not reply like a Kubernetes API server"];
        assert_error(&tenure.inspect("key").await.unwrap_err(), ErrorKind::Unavailable, &expected);
        let error = connect(&url).await.unwrap_err();
        assert_error(&error, ErrorKind::Unsupported, &expected);
        assert!(!error.may_have_taken_effect());
    }
    faults.status.store(0, SeqCst);
    lease.extend(HOUR).await.unwrap();
    assert_eq!(site.list(), ["key"]);
}

#[tokio::test]
async fn a_server_without_a_clock_is_rejected_when_connecting() {
    let site = Site::new().await;
    let (faults, url) = start(&site);
    faults.omits_date.store(true, SeqCst);
    assert_error(&connect(&url).await.unwrap_err(), ErrorKind::Unsupported, &["no Date header"]);
}

#[tokio::test]
async fn a_denial_by_a_server_that_is_starting_is_an_outage() {
    let site = Site::new().await;
    let (faults, url) = start(&site);
    let store = LeaseStore::open(&format!("{url}&timeout=60s")).await.unwrap();
    faults.denials.store(usize::MAX, SeqCst);
    assert_error(&connect(&url).await.unwrap_err(), ErrorKind::Unavailable, &["is not ready"]);
    let error = store.write(&create()).await.unwrap_err();
    assert!(error.is_unavailable() && !error.may_have_taken_effect(), "{error}");

    // The server becomes ready between its denial and the client's question.
    faults.denials.store(1, SeqCst);
    assert!(matches!(store.write(&create()).await.unwrap(), Written::Done { .. }));
}

#[tokio::test]
async fn connecting_survives_a_transient_failure_of_each_request() {
    let site = Site::new().await;
    let (faults, url) = start(&site);
    connect(&url).await.unwrap();
    for position in 0..faults.requests.load(SeqCst) {
        for fault in [Action::Disconnect, Action::Reply(408), Action::Reply(500), Action::Reply(503)] {
            faults
                .script
                .lock()
                .unwrap()
                .extend(std::iter::repeat_n(Action::Forward, position).chain([fault]));
            connect(&url).await.unwrap_or_else(|error| panic!("{fault:?} at request {position}: {error}"));
            assert!(faults.script.lock().unwrap().is_empty());
        }
    }
}

#[tokio::test]
async fn connecting_waits_as_long_as_a_throttling_server_asks() {
    let site = Site::new().await;
    let (faults, url) = start(&site);
    faults.script.lock().unwrap().push_back(Action::Reply(429));
    let began = Instant::now();
    connect(&url).await.unwrap();
    assert!(began.elapsed() >= RETRY_AFTER);
}

#[tokio::test]
async fn connecting_gives_up_on_a_lasting_failure() {
    let site = Site::new().await;
    let (faults, url) = start(&site);
    // The engine sends a request three times, and the client makes a second attempt to connect.
    for (status, kind, requests) in [(503, ErrorKind::Unavailable, 6), (404, ErrorKind::Unsupported, 1)] {
        faults.status.store(status, SeqCst);
        let error = connect(&url).await.unwrap_err();
        assert!(error.kind() == kind && !error.may_have_taken_effect(), "{error}");
        assert_eq!(faults.requests.swap(0, SeqCst), requests);
    }
}

#[tokio::test]
async fn locks_need_no_permission_to_review_permissions() {
    let site = Site::new().await;
    let (faults, url) = start(&site);
    faults.script.lock().unwrap().extend([Action::Forward, Action::Forward, Action::Reply(403)]);
    let tenure = connect(&url).await.unwrap();
    acquire(&tenure, "key", HOUR).await.extend(HOUR).await.unwrap();
    assert!(faults.lines.lock().unwrap().iter().any(|line| line.contains("/key?dryRun=All")));
}
