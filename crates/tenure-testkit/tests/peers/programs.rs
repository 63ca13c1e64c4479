//! The programs of `bench/peers`, and how each is built and started.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

use tenure_lab::server::{EtcdServer, ZookeeperServer};

/// The store that a program uses.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Store {
    Etcd,
    Zookeeper,
}

impl Store {
    pub(crate) fn missing(self) -> Option<String> {
        match self {
            Store::Etcd => EtcdServer::missing(),
            Store::Zookeeper => ZookeeperServer::missing(),
        }
    }
}

pub(crate) struct Peer {
    pub(crate) name: &'static str,
    pub(crate) store: Store,
    /// Returns why the program cannot run on this machine.
    pub(crate) missing: fn() -> Option<String>,
    pub(crate) command: fn() -> Command,
    /// The URL parameters for an election with this peer, or `None` if it has no elections.
    pub(crate) elects: Option<&'static str>,
}

pub(crate) const PEERS: [Peer; 4] = [
    Peer {
        name: "etcd-go",
        store: Store::Etcd,
        missing: || lacks("go", "version"),
        command: || Command::new(GO.join("etcd")),
        elects: Some(""),
    },
    Peer {
        name: "zookeeper-go",
        store: Store::Zookeeper,
        missing: || lacks("go", "version"),
        command: || Command::new(GO.join("zookeeper")),
        elects: None,
    },
    Peer {
        name: "curator",
        store: Store::Zookeeper,
        missing: || match Path::new(CURATOR).exists() {
            true => lacks("javac", "-version"),
            false => Some(format!("{CURATOR} does not exist")),
        },
        command: || {
            let mut command = Command::new("java");
            command.arg("-cp").arg(format!("{}:{CURATOR}", JAVA.display())).arg("CuratorPeer");
            command
        },
        elects: Some("&layout=latch"),
    },
    Peer {
        name: "kazoo",
        store: Store::Zookeeper,
        missing: || python().is_none().then(|| "kazoo is not installed".to_owned()),
        command: || {
            let mut command = Command::new(python().expect("it was found before"));
            command.arg(source("kazoo_peer.py"));
            command
        },
        elects: Some(""),
    },
];

const CURATOR: &str = "/usr/share/java/curator-recipes.jar";
const GO_PEERS: [&str; 2] = ["./etcd", "./zookeeper"];

static GO: LazyLock<PathBuf> = LazyLock::new(|| {
    let folder = built("go");
    run(Command::new("go").current_dir(source("go")).args(["build", "-o"]).arg(&folder).args(GO_PEERS));
    folder
});

static JAVA: LazyLock<PathBuf> = LazyLock::new(|| {
    let folder = built("java");
    run(Command::new("javac").args(["-cp", CURATOR, "-d"]).arg(&folder).arg(source("CuratorPeer.java")));
    folder
});

fn source(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../bench/peers").join(name)
}

fn built(name: &str) -> PathBuf {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join("peers").join(name);
    std::fs::create_dir_all(&folder).expect("a folder");
    folder
}

fn run(command: &mut Command) {
    let output = command.output().expect("it was found before");
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}

fn runs(program: &str, arguments: &[&str]) -> bool {
    Command::new(program).args(arguments).output().is_ok_and(|output| output.status.success())
}

fn lacks(program: &str, argument: &str) -> Option<String> {
    (!runs(program, &[argument])).then(|| format!("{program} is not installed"))
}

/// Only Debian's Python has Debian's kazoo, and it need not be the first on the path.
fn python() -> Option<&'static str> {
    ["python3", "/usr/bin/python3"].into_iter().find(|python| runs(python, &["-c", "import kazoo"]))
}
