//! Runs the `tenure` command of either version against one deployment.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use serde_json::Value;
use tempfile::NamedTempFile;

use crate::releases;
use crate::support::{End, Launch, Running, tenure, until};

/// Prints the grant, and keeps the lock until standard input ends.
const HOLD: &str = r#"echo "$TENURE_TOKEN ${TENURE_SLOT-}"; exec cat"#;

/// The exit status for a lock that was not acquired.
const BUSY: i32 = 75;

/// A client of each version, on one deployment.
pub(super) struct Fleet {
    pub(super) released: Client,
    pub(super) current: Client,
}

impl Fleet {
    pub(super) fn new(url: &str) -> Fleet {
        let client = |release, url| Client { release, url, environment: None };
        Fleet {
            released: client(Some(releases::program("tenure")), releases::url(url)),
            current: client(None, url.to_owned()),
        }
    }

    /// Gives each process only the variables that were set on `model`.
    #[allow(dead_code, reason = "only the tests of the cloud engines use it")]
    pub(super) fn with_environment_of(mut self, model: &Command) -> Fleet {
        let variables =
            model.get_envs().filter_map(|(name, value)| Some((name.to_owned(), value?.to_owned())));
        self.released.environment = Some(variables.collect());
        self.current.environment.clone_from(&self.released.environment);
        self
    }
}

/// One version of the command, and the URL that it connects to.
pub(super) struct Client {
    /// The released command. `None` stands for this tree.
    release: Option<PathBuf>,
    url: String,
    /// Replaces the environment of the test.
    environment: Option<Vec<(OsString, OsString)>>,
}

impl Client {
    pub(super) fn version(&self) -> &'static str {
        if self.release.is_some() { "released" } else { "current" }
    }

    fn program(&self) -> Command {
        let mut command = self.release.as_ref().map_or_else(|| tenure(&[]), Command::new);
        if let Some(environment) = &self.environment {
            command.env_clear().envs(environment.iter().cloned());
        }
        command
    }

    /// Returns what this version guarantees on an engine.
    pub(super) fn guarantees(&self, engine: &str) -> Value {
        let engines = self.program().args(["engines", "--json"]).exits(0).rows();
        engines.into_iter().find(|row| row["name"] == engine).expect("the version has this engine")
    }

    /// Returns a key for a scenario that this client begins. Each direction of a scenario has a separate key.
    pub(super) fn key(&self, scenario: &str) -> String {
        // The space, the percent sign and the umlaut require both versions to encode names identically.
        format!("{scenario}/größe 100%/{}", self.version())
    }

    pub(super) fn command(&self, subcommand: &str) -> Command {
        let mut command = self.program();
        command.args([subcommand, "--engine", &self.url]);
        command
    }

    /// Runs a shell script under a lock, and waits for its end. `arguments` are options and the key.
    pub(super) fn run(&self, arguments: &[&str], script: &str) -> End {
        self.command("run").args(arguments).args(["--", "sh", "-c", script]).finish()
    }

    /// Starts a process that waits for a lock and then keeps it.
    pub(super) fn request(&self, arguments: &[&str]) -> Holder {
        Holder::start(self.command("run").args(arguments))
    }

    /// Acquires a lock, and keeps it.
    pub(super) fn acquire(&self, arguments: &[&str]) -> Holder {
        let mut holder = self.request(arguments);
        holder.wait_for_grant();
        holder
    }

    /// Starts a candidate that keeps the leadership once it is elected.
    pub(super) fn campaign(&self, key: &str, value: &str) -> Holder {
        Holder::start(self.command("elect").args(["--value", value, key]))
    }

    #[track_caller]
    pub(super) fn assert_busy(&self, arguments: &[&str]) {
        self.run(&[&["--no-wait"], arguments].concat(), "echo ran").exits(BUSY).prints("");
    }

    pub(super) fn who(&self, key: &str) -> Value {
        self.command("who").args(["--json", key]).exits(0).json()
    }

    pub(super) fn wait_for_waiters(&self, key: &str, count: u32) {
        until(&format!("the {} version sees {count} waiters", self.version()), || {
            self.who(key)["waiting"] == count
        });
    }
}

/// What a command finds in its environment when it holds a lock.
#[derive(Clone, Copy, Debug)]
pub(super) struct Grant {
    pub(super) token: u64,
    pub(super) slot: Option<u32>,
}

/// A process that holds a lock, or still waits for it.
pub(super) struct Holder {
    process: Running,
    output: NamedTempFile,
}

impl Holder {
    fn start(command: &mut Command) -> Holder {
        let output = NamedTempFile::new().unwrap();
        command.args(["--", "sh", "-c", HOLD]).stdin(Stdio::piped());
        let process = Running::start(command, Some(output.reopen().unwrap().into()));
        Holder { process, output }
    }

    fn grant(&self) -> Option<Grant> {
        let output = std::fs::read_to_string(&self.output).unwrap();
        let (token, slot) = output.strip_suffix('\n')?.split_once(' ')?;
        Some(Grant { token: token.parse().unwrap(), slot: slot.parse().ok() })
    }

    pub(super) fn wait_for_grant(&mut self) -> Grant {
        until("the lock is granted", || {
            assert!(self.process.is_running(), "the process must keep waiting");
            self.grant().is_some()
        });
        self.grant().unwrap()
    }

    #[track_caller]
    pub(super) fn assert_waiting(&mut self) {
        assert!(self.process.is_running(), "the process must keep waiting");
        assert!(self.grant().is_none(), "the lock was granted while the other version held it");
    }

    /// Releases the lock, and asserts that it was never lost.
    #[track_caller]
    pub(super) fn release(mut self) -> Grant {
        let grant = self.wait_for_grant();
        drop(self.process.child.stdin.take());
        self.process.exits(0);
        grant
    }
}
