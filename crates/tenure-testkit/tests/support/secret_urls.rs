//! Generates URLs that have a secret in every position. The tests of the library, the command and the flash sale share
//! it.
//!
//! Whatever a reader takes for the host of such a URL is a loopback port that the test owns, or a socket in the test's
//! folder.

#![allow(dead_code)]

use tempfile::TempDir;
use tenure_lab::patience::rounds;
use tokio::net::TcpSocket;

/// Text that must never be printed.
pub(crate) const SECRET: &str = "zq7marker";

/// The characters that can push a piece of a password into another part of its URL.
const DELIMITERS: [char; 7] = ['&', '#', '/', '?', '@', ':', ','];

/// Parameters whose values Tenure, a driver or a server prints.
const PRINTED_PARAMETERS: [&str; 7] = ["user", "options", "schema", "prefix", "master", "ca", "sslmode"];

/// The form of an engine's URL.
#[derive(Clone, Copy)]
pub(crate) struct Form {
    pub(crate) scheme: &'static str,
    servers: usize,
    path: &'static str,
    /// The query that the engine requires, or a harmless one.
    query: &'static str,
    password_parameter: &'static str,
}

const fn form(scheme: &'static str, path: &'static str) -> Form {
    Form { scheme, servers: 1, path, query: "ttl=9s", password_parameter: "password" }
}

pub(crate) const REDIS: Form = form("redis", "");
pub(crate) const POSTGRES: Form = form("postgres", "/shop");
pub(crate) const MYSQL: Form = form("mysql", "/shop");

/// One form for each engine, one with TLS, one with an alias of its scheme, and one without an engine.
pub(crate) const FORMS: [Form; 12] = [
    REDIS,
    POSTGRES,
    MYSQL,
    Form { query: "master=main", password_parameter: "sentinel_password", ..form("redis+sentinel", "") },
    form("redis+cluster", ""),
    Form { servers: 3, ..form("redlock", "") },
    form("etcd", ""),
    form("zk", "/locks"),
    form("sqlite", "/locks"),
    Form { query: "verify=no", ..form("rediss", "") },
    form("jdbc:mariadb", "/shop"),
    form("nosuch", ""),
];

/// Owns the addresses in the URLs. Its ports are bound but do not listen, so that they reject connections.
pub(crate) struct SecretUrls {
    servers: [TcpSocket; 3],
    /// Ports that appear in the URLs as pieces of a password.
    secret_ports: [TcpSocket; 3],
    folder: TempDir,
}

impl SecretUrls {
    pub(crate) fn new() -> SecretUrls {
        let bind = |_| {
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
            socket
        };
        SecretUrls {
            servers: std::array::from_fn(bind),
            secret_ports: std::array::from_fn(bind),
            folder: TempDir::new().unwrap(),
        }
    }

    /// The URLs of all engines.
    pub(crate) fn all(&self) -> Vec<String> {
        let mut urls: Vec<String> = FORMS.iter().flat_map(|form| self.of(form)).collect();
        let folder = self.folder.path().display();
        let hosts = addresses(&self.servers[..1]);
        urls.extend([
            SECRET.to_owned(),
            format!("{SECRET}:{SECRET}@{hosts}"),
            format!("host=127.0.0.1 password={SECRET}"),
            format!("redis:{SECRET}@{hosts}"),
            format!("memory:{SECRET}"),
            format!("sqlite:{folder}/locks?{SECRET}=1"),
            format!("redis+unix://:{SECRET}@{folder}/redis.sock"),
            format!("redis+unix://:a@{folder}/{SECRET}@{folder}/redis.sock"),
        ]);
        urls
    }

    /// The URLs of one engine.
    pub(crate) fn of(&self, form: &Form) -> Vec<String> {
        let Form { scheme, path, query, password_parameter, .. } = form;
        let hosts = addresses(&self.servers[..form.servers]);
        let secret_hosts = addresses(&self.secret_ports[..form.servers]);
        let with_login = |login: String| format!("{scheme}://{login}@{hosts}{path}?{query}");
        let with_password =
            |password: String| format!("{scheme}://{hosts}{path}?{query}&{password_parameter}={password}");
        let mut urls = vec![
            with_login(SECRET.to_owned()),
            with_login(format!("{SECRET}:{SECRET}")),
            format!("{scheme}://{hosts}{path}?{query}#{SECRET}"),
            format!("{scheme}://{hosts}{path}?{query}&{SECRET}={SECRET}"),
            format!("{scheme}://{hosts}/shop&password={SECRET}"),
            with_password(format!("a&{SECRET}=1")),
        ];
        for delimiter in DELIMITERS {
            urls.push(with_login(format!("app:{SECRET}{delimiter}{SECRET}")));
            urls.push(with_login(format!("app:{SECRET}@{secret_hosts}{delimiter}{SECRET}")));
            urls.push(with_password(format!("{SECRET}{delimiter}{SECRET}")));
        }
        urls.extend(PRINTED_PARAMETERS.map(|name| with_password(format!("a&{name}={SECRET}"))));
        let folder = self.folder.path().display();
        urls.extend(["host", "socket"].map(|name| with_password(format!("a&{name}={folder}/{SECRET}"))));
        urls
    }

    /// Whether output has a piece of a secret in it.
    pub(crate) fn leaks(&self, output: &str) -> bool {
        let has_port = |socket: &TcpSocket| output.contains(&socket.local_addr().unwrap().to_string());
        output.contains(SECRET) || self.secret_ports.iter().any(has_port)
    }
}

/// URLs that make a live database echo a piece of the password. `login` is a user that may log in without a password.
pub(crate) fn echoed_by_database(scheme: &str, address: &str, login: &str, database: &str) -> Vec<String> {
    let with_password = |rest: &str| format!("{scheme}://{login}@{address}/{database}?password=&{rest}");
    let mut urls = vec![
        format!("{scheme}://{SECRET}@{address}/{database}"),
        format!("{scheme}://{}@{address}/{database}", SECRET.repeat(20)),
        format!("{scheme}://{login}:@{address}/{SECRET}@{address}"),
        format!("{scheme}://{login}@{address}/{database}&password={SECRET}"),
        with_password(&format!("user={SECRET}")),
    ];
    if scheme == "postgres" {
        let options = ["", "-c+", "--", "-c+work_mem="].map(|start| format!("options={start}{SECRET}"));
        urls.extend(options.map(|options| with_password(&options)));
        urls.push(with_password(&format!("options=-c+{SECRET}=1")));
    }
    urls
}

/// Selects all of a test's commands in the nightly run, and otherwise every third.
pub(crate) fn sampled<T>(commands: impl Iterator<Item = T>) -> impl Iterator<Item = T> {
    commands.step_by(3 / rounds(3_usize))
}

fn addresses(sockets: &[TcpSocket]) -> String {
    sockets.iter().map(|socket| socket.local_addr().unwrap().to_string()).collect::<Vec<_>>().join(",")
}
