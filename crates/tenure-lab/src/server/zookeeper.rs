//! A single ZooKeeper server, or an ensemble.

mod ensemble;

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

pub use self::ensemble::ZookeeperEnsemble;
use super::Data;
use super::instance::{Server, Store};
use super::ports::loopback;
use super::process::is_installed;
use super::profile::is_tuned;
use crate::patience::HANG;
use crate::raw::dial;
use crate::raw::tls::secure;
use crate::raw::zookeeper::{Zk, word, word_over};

/// Debian's jar file; its manifest names the other jars that it needs.
const PROGRAM: &str = "/usr/share/java/zookeeper.jar";

/// The options of a server.
#[derive(Clone, Debug)]
pub struct ZookeeperOptions {
    /// The server's unit of time: a session lasts at least two ticks.
    pub tick: Duration,
    /// Whether the server also listens for TLS, with a certificate for `localhost` and `127.0.0.1`.
    pub tls: bool,
    /// Additional lines for the configuration file.
    pub extra: Vec<String>,
}

impl Default for ZookeeperOptions {
    /// The tick is short, so that short TTLs can be tested. Clients that hold a key send a heartbeat each
    /// tick.
    fn default() -> ZookeeperOptions {
        ZookeeperOptions {
            tick: Duration::from_millis(150),
            tls: false,
            extra: vec!["maxSessionTimeout=14400000".to_owned()],
        }
    }
}

/// A standalone server or a member of an ensemble.
#[derive(Clone, Debug)]
pub struct Zookeeper {
    options: ZookeeperOptions,
    /// The server's id in an ensemble, and the settings that list all members.
    member: Option<(usize, Vec<String>)>,
}

/// A running server. It uses the jar file that `TENURE_ZOOKEEPER_JAR` names, or Debian's by default.
pub type ZookeeperServer = Server<Zookeeper>;

impl Store for Zookeeper {
    const NAME: &'static str = "zookeeper";

    fn tls(&self) -> bool {
        self.options.tls
    }

    fn command(server: &ZookeeperServer) -> io::Result<Command> {
        let settings = server.folder().join("zoo.cfg");
        std::fs::write(&settings, server.settings()?.join("\n") + "\n")?;
        let mut command = Command::new("java");
        if is_tuned() {
            // The server is short-lived, so optimising compilation gains nothing.
            command.args(["-Xmx256m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-XX:-UsePerfData"]);
            command.args([
                "-XX:CompileThresholdScaling=5",
                "-XX:+UnlockDiagnosticVMOptions",
                "-XX:-BytecodeVerificationRemote",
            ]);
            command.args(["-Dzookeeper.nio.numWorkerThreads=0"]);
            // A write that reached the kernel survives a kill, so no sync is needed. The default preallocation
            // would write 64 MB for each test.
            command.args(["-Dzookeeper.forceSync=no", "-Dzookeeper.preAllocSize=4096"]);
            // Empty directories are deleted soon instead of after a minute, so that clients encounter the deletion.
            command.arg("-Dznode.container.checkIntervalMs=500");
        }
        let mut path = ZookeeperServer::program().into_os_string();
        // TLS also needs this jar, which the manifest does not name.
        path.push(":");
        path.push(ZookeeperServer::program().with_file_name("netty-codec.jar"));
        command.arg("-cp").arg(path);
        command.arg("org.apache.zookeeper.server.quorum.QuorumPeerMain").arg(&settings);
        Ok(command)
    }

    /// The first TLS handshake is slow. A request that arrives while the server starts may never get a reply.
    fn serves(server: &ZookeeperServer) -> bool {
        let timeout = Duration::from_millis(if server.store.options.tls { 1000 } else { 300 });
        server.word_within("srvr", timeout).is_ok_and(|reply| reply.contains("Mode:"))
    }
}

impl ZookeeperServer {
    /// Returns the path of the server's program.
    #[must_use]
    pub fn program() -> PathBuf {
        std::env::var_os("TENURE_ZOOKEEPER_JAR").map_or_else(|| PROGRAM.into(), PathBuf::from)
    }

    /// Returns the reason why no server can be started on this machine, if there is one.
    #[must_use]
    pub fn missing() -> Option<String> {
        let program = ZookeeperServer::program();
        if !program.exists() {
            return Some(format!("{} does not exist (package zookeeper)", program.display()));
        }
        (!is_installed("java", "-version")).then(|| "java cannot be started".to_owned())
    }

    /// Starts a server and waits until it replies.
    ///
    /// # Errors
    /// If the server does not start or does not reply in time. The error includes the end of its log.
    pub fn start(options: ZookeeperOptions) -> io::Result<ZookeeperServer> {
        Server::started(|| Server::new(Zookeeper { options: options.clone(), member: None }))
    }

    /// Starts `count` servers that elect a leader, and waits until all reply.
    ///
    /// # Errors
    /// As [`start`](ZookeeperServer::start).
    pub fn ensemble(options: &ZookeeperOptions, count: usize) -> io::Result<Vec<ZookeeperServer>> {
        let servers = (0..count).map(|_| Server::new(Zookeeper { options: options.clone(), member: None }));
        let mut servers = servers.collect::<io::Result<Vec<_>>>()?;
        let setting = |(id, server): (usize, &ZookeeperServer)| {
            format!("server.{id}=127.0.0.1:{}:{}", server.ports[2], server.ports[3])
        };
        let members: Vec<String> = (1..).zip(&servers).map(setting).collect();
        for (id, server) in (1..).zip(&mut servers) {
            server.store.member = Some((id, members.clone()));
            server.spawn()?;
        }
        // No server replies before a majority is running.
        servers.iter().try_for_each(ZookeeperServer::wait)?;
        Ok(servers)
    }

    /// Whether it is the leader of its ensemble.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.word("srvr").is_ok_and(|reply| reply.contains("Mode: leader"))
    }

    fn settings(&self) -> io::Result<Vec<String>> {
        let options = &self.store.options;
        let data = self.folder().join(Zookeeper::DATA);
        let mut lines = vec![
            format!("tickTime={}", options.tick.as_millis()),
            format!("dataDir={}", data.display()),
            format!("clientPort={}", self.address().port()),
            "clientPortAddress=127.0.0.1".to_owned(),
            "admin.enableServer=false".to_owned(),
            "maxClientCnxns=0".to_owned(),
            "4lw.commands.whitelist=*".to_owned(),
        ];
        if let Some(address) = self.tls_address() {
            // ZooKeeper expects the key and the certificate in one file.
            let key_store = self.folder().join("both.pem");
            std::fs::write(
                &key_store,
                [std::fs::read(self.key())?, std::fs::read(self.certificate())?].concat(),
            )?;
            lines.extend([
                format!("secureClientPort={}", address.port()),
                "secureClientPortAddress=127.0.0.1".to_owned(),
                "serverCnxnFactory=org.apache.zookeeper.server.NettyServerCnxnFactory".to_owned(),
                format!("ssl.keyStore.location={}", key_store.display()),
                "ssl.clientAuth=none".to_owned(),
            ]);
        }
        lines.extend(options.extra.iter().cloned());
        if let Some((id, members)) = &self.store.member {
            lines.extend(["initLimit=100".to_owned(), "syncLimit=100".to_owned()]);
            lines.extend(members.iter().cloned());
            std::fs::create_dir_all(&data)?;
            std::fs::write(data.join("myid"), id.to_string())?;
        }
        Ok(lines)
    }

    /// The address for TLS clients.
    #[must_use]
    pub fn tls_address(&self) -> Option<SocketAddr> {
        self.store.options.tls.then(|| loopback(self.ports[1]))
    }

    /// Opens a connection with the raw client.
    ///
    /// # Errors
    /// If the server does not reply.
    pub fn raw(&self) -> io::Result<Zk> {
        Zk::connect(self.address(), Duration::from_secs(30), HANG)
    }

    /// Sends a four-letter command and returns the reply.
    ///
    /// # Errors
    /// If the server does not reply.
    pub fn word(&self, command: &str) -> io::Result<String> {
        self.word_within(command, HANG)
    }

    fn word_within(&self, command: &str, timeout: Duration) -> io::Result<String> {
        // Uses the port that clients use: each listener reports only its own connections.
        let Some(address) = self.tls_address() else { return word(self.address(), command, timeout) };
        word_over(secure(dial(address, timeout)?, "127.0.0.1", Some(&self.certificate()))?, command)
    }

    /// Kills the server if it runs, and restarts it on the same port.
    ///
    /// # Errors
    /// If the server does not start.
    pub fn restart(&self, data: Data) -> io::Result<()> {
        self.relaunch(data)
    }
}
