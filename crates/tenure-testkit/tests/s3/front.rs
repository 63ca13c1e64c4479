//! A loopback HTTP server that records its requests. It stands in front of MinIO to misbehave as other stores do, and
//! it plays the services that issue credentials.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use tenure_lab::proxy::{Direction, Http1, Protocol};
use tenure_testkit::harness::CasDeployment;

use crate::deployment::{Minio, PROBE};

#[derive(Clone, Debug)]
pub(crate) struct Request(String);

impl Request {
    pub(crate) fn method(&self) -> &str {
        self.0.split(' ').next().unwrap()
    }

    pub(crate) fn target(&self) -> &str {
        self.0.split(' ').nth(1).unwrap()
    }

    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        let mut headers =
            self.0.lines().take_while(|line| !line.is_empty()).filter_map(|line| line.split_once(": "));
        headers.find(|(found, _)| found.eq_ignore_ascii_case(name)).map(|(_, value)| value)
    }

    pub(crate) fn body(&self) -> &str {
        self.0.split_once("\r\n\r\n").unwrap().1
    }

    /// Returns the access key ID, the date and the region for which the request is signed.
    pub(crate) fn signed_for(&self) -> Vec<&str> {
        let scope = self.header("authorization").unwrap().split_once("Credential=").unwrap().1;
        scope.split('/').take(3).collect()
    }

    pub(crate) fn writes_lock(&self) -> bool {
        self.method() == "PUT" && !self.target().contains(PROBE)
    }

    pub(crate) fn reads_lock(&self) -> bool {
        self.method() == "GET" && !self.target().contains(PROBE)
    }

    pub(crate) fn edited(&self, old: &str, new: &str) -> Request {
        Request(self.0.replace(old, new))
    }

    /// Sends the request unchanged to a server, and returns its reply, which is empty if the server is down.
    pub(crate) fn forward(&self, server: SocketAddr) -> String {
        let exchange = |mut stream: TcpStream| {
            stream.write_all(self.0.as_bytes())?;
            read_message(&mut stream, Direction::Reply)
        };
        TcpStream::connect(server).and_then(exchange).unwrap_or_default()
    }
}

pub(crate) struct Front {
    pub(crate) address: SocketAddr,
    requests: Arc<Mutex<Vec<Request>>>,
}

impl Front {
    /// Starts a server that runs until the process ends. An empty reply closes the connection.
    pub(crate) fn serve(answer: impl Fn(&Request) -> String + Send + Sync + 'static) -> Front {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let front = Front { address: listener.local_addr().unwrap(), requests: Arc::default() };
        let requests = front.requests.clone();
        let serve_connection = Arc::new(move |mut stream: TcpStream| -> io::Result<()> {
            loop {
                let request = Request(read_message(&mut stream, Direction::Request)?);
                requests.lock().unwrap().push(request.clone());
                match answer(&request) {
                    reply if reply.is_empty() => return Ok(()),
                    reply => stream.write_all(reply.as_bytes())?,
                }
            }
        });
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let serve_connection = serve_connection.clone();
                std::thread::spawn(move || serve_connection(stream));
            }
        });
        front
    }

    /// Starts a front that forwards each request for which `intercept` has no reply.
    pub(crate) fn before(
        minio: &Minio,
        intercept: impl Fn(&Request) -> Option<String> + Send + Sync + 'static,
    ) -> Front {
        let server = minio.address();
        Front::serve(move |request| intercept(request).unwrap_or_else(|| request.forward(server)))
    }

    /// Starts a front that rejects the replacement of a missing object, as Amazon does. MinIO executes it.
    pub(crate) fn strict(minio: &Minio) -> Front {
        let server = minio.server.clone();
        Front::before(minio, move |request| {
            request.header("If-Match")?;
            match server.request("GET", request.target(), &[], b"").map(|reply| reply.status) {
                Ok(200) => None,
                Ok(404) => Some(s3_error(404, "NoSuchKey")),
                _ => Some(s3_error(503, "ServiceUnavailable")),
            }
        })
    }

    pub(crate) fn endpoint(&self) -> String {
        format!("http://{}", self.address)
    }

    pub(crate) fn requests(&self) -> Vec<Request> {
        self.requests.lock().unwrap().clone()
    }

    /// Returns the methods of the requests since the last call, and forgets those requests.
    pub(crate) fn take_methods(&self) -> Vec<String> {
        self.requests.lock().unwrap().drain(..).map(|request| request.method().to_owned()).collect()
    }
}

fn read_message(stream: &mut TcpStream, direction: Direction) -> io::Result<String> {
    let mut bytes = Vec::new();
    let mut buffer = [0; 16 * 1024];
    while Http1.first(direction, &bytes).is_none() {
        match stream.read(&mut buffer)? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            count => bytes.extend_from_slice(&buffer[..count]),
        }
    }
    String::from_utf8(bytes).map_err(io::Error::other)
}

/// Returns a reply. Each line of `headers` must end with CRLF.
pub(crate) fn reply(status: u16, headers: &str, body: &str) -> String {
    let date = httpdate::fmt_http_date(SystemTime::now());
    format!("HTTP/1.1 {status} Mock\r\nDate: {date}\r\n{headers}Content-Length: {}\r\n\r\n{body}", body.len())
}

pub(crate) fn s3_error(status: u16, code: &str) -> String {
    reply(status, "", &format!("<Error><Code>{code}</Code><Message>A mock says so.</Message></Error>"))
}
