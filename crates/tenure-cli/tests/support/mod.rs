//! Test servers, and helpers that run commands against them. Not every test binary uses all of them.

#![allow(dead_code)]

mod end;
pub(crate) mod http;

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tenure_lab::patience::{HANG, pause};
use tenure_lab::raw::redis::Value;
use tenure_lab::server::{
    EtcdServer, MariadbServer, PostgresServer, RedisOptions, RedisServer, ZookeeperServer,
};
use tenure_testkit::harness::{RedisHarness, RedlockHarness};

pub(crate) use self::end::End;

/// A dedicated Redis server for one test, and a directory for the files that its commands write.
pub(crate) struct Setup {
    pub(crate) server: RedisServer,
    redlock: OnceLock<RedlockHarness>,
    folder: TempDir,
}

/// The stores other than Redis. All tests share them, each with its own key prefix ([`Setup::with_test_prefix`]).
pub(crate) struct Stores {
    pub(crate) postgres: PostgresServer,
    pub(crate) mariadb: MariadbServer,
    pub(crate) etcd: EtcdServer,
    pub(crate) zookeeper: ZookeeperServer,
    pub(crate) cluster: RedisHarness,
}

/// Repeats a command with a short `--wait` until the store replies: a wait without any reply counts as an outage.
pub(crate) fn retry_until_answered(mut run: impl FnMut() -> End) -> End {
    let begun = Instant::now();
    loop {
        let end = run();
        if !end.err.contains("the engine did not answer within") || begun.elapsed() > HANG {
            return end;
        }
    }
}

impl Setup {
    pub(crate) fn new() -> Setup {
        Setup::with(RedisOptions::default())
    }

    pub(crate) fn with_password(password: &str) -> Setup {
        Setup::with(RedisOptions { password: Some(password.to_owned()), ..RedisOptions::default() })
    }

    pub(crate) fn with(options: RedisOptions) -> Setup {
        let server = RedisServer::start(options).unwrap();
        Setup { server, redlock: OnceLock::new(), folder: TempDir::new().unwrap() }
    }

    /// Dedicated Redlock servers for this test, because their voting state is shared by all prefixes.
    pub(crate) fn redlock(&self) -> &RedlockHarness {
        self.redlock.get_or_init(|| RedlockHarness::of(3))
    }

    /// The same URL, with a prefix that no other test uses.
    pub(crate) fn with_test_prefix(&self, url: &str) -> String {
        format!("{}&prefix=at-{}/", with_long_timeout(url), self.server.address().port())
    }

    pub(crate) fn stores(&self) -> &'static Stores {
        static STORES: OnceLock<Stores> = OnceLock::new();
        STORES.get_or_init(|| {
            let postgres = PostgresServer::start(Default::default()).unwrap();
            let mariadb = MariadbServer::start(Default::default()).unwrap();
            for url in [postgres.url(), mariadb.url()] {
                init(&url);
            }
            let etcd = EtcdServer::start(Default::default()).unwrap();
            let zookeeper = ZookeeperServer::start(Default::default()).unwrap();
            Stores { postgres, mariadb, etcd, zookeeper, cluster: RedisHarness::cluster() }
        })
    }

    pub(crate) fn url(&self) -> String {
        with_long_timeout(&self.bare_url())
    }

    /// The URL with the default request timeout, for tests that break the server on purpose.
    pub(crate) fn bare_url(&self) -> String {
        format!("redis://{}?restart_wait=0", self.server.address())
    }

    /// The URL of an SQLite store in this test's folder.
    pub(crate) fn sqlite(&self) -> String {
        format!("sqlite:{}", self.file("locks.sqlite").display())
    }

    /// A file that the commands of this test write.
    pub(crate) fn file(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    pub(crate) fn write(&self, name: &str, text: impl AsRef<[u8]>) {
        std::fs::write(self.file(name), text).unwrap();
    }

    /// The current contents of a file, which are empty if it does not exist.
    pub(crate) fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.file(name)).unwrap_or_default()
    }

    /// Waits until a file ends with a complete line, and returns its contents.
    pub(crate) fn until_written(&self, name: &str) -> String {
        let mut text = String::new();
        until(&format!("{name} is written"), || {
            text = self.read(name);
            text.ends_with('\n')
        });
        text.trim_end().to_owned()
    }

    pub(crate) fn remove(&self, names: &[&str]) {
        names.iter().for_each(|name| std::fs::remove_file(self.file(name)).unwrap());
    }

    /// Writes an executable from another process. A file that this process writes is inherited by the children that
    /// other tests are spawning, and cannot be executed meanwhile ("Text file busy").
    pub(crate) fn install(&self, name: &str, text: &str) {
        self.write("source", text);
        Command::new("install").arg(self.file("source")).arg(self.file(name)).exits(0);
    }

    /// The program under test, in this test's folder, and in a namespace where `script` replaces `/bin/ps`.
    pub(crate) fn tenure_with_ps(&self, script: &str) -> Command {
        self.install("ps", &format!("#!/bin/sh\n{script}\n"));
        let tenure = tenure(&[]);
        let mut command = Command::new("unshare");
        command.args(["-rm", "sh", "-c", r#"mount --bind ps /bin/ps && exec "$@""#, "sh"]);
        command.arg(tenure.get_program()).args(tenure.get_args()).current_dir(&self.folder);
        command.env_remove("TENURE_URL").env_remove("TENURE_URL_FILE");
        command
    }

    /// Starts `tenure run` with these arguments, in this test's folder.
    pub(crate) fn run(&self, words: &[&str]) -> Running {
        self.run_on(&self.url(), words)
    }

    /// Like [`Setup::run`], with another URL, such as a proxy's.
    pub(crate) fn run_on(&self, url: &str, words: &[&str]) -> Running {
        tenure(&["run", "--engine", url]).args(words).current_dir(&self.folder).launch()
    }

    /// Starts `tenure run` with these options and key, and a script for `sh` as its command.
    pub(crate) fn sh(&self, words: &[&str], script: &str) -> Running {
        self.sh_on(&self.url(), words, script)
    }

    pub(crate) fn sh_on(&self, url: &str, words: &[&str], script: &str) -> Running {
        self.run_on(url, &[words, &["--", "sh", "-c", script]].concat())
    }

    /// Starts a command that holds a key until it is terminated, and waits for the grant. The key is the last argument.
    pub(crate) fn holder(&self, words: &[&str]) -> Running {
        let holder = self.run(&[words, &["--", "sleep", "600"]].concat());
        self.until_held(words[words.len() - 1], true);
        holder
    }

    /// Sends a command directly to the Redis server.
    pub(crate) fn redis(&self, words: &[&str]) -> Value {
        self.server.raw(0).unwrap().demand(words).unwrap()
    }

    /// All keys of the server, except the token counter and the server's start, which each client sets as it connects.
    pub(crate) fn stored_keys(&self) -> Vec<String> {
        let keys = self.redis(&["KEYS", "*"]).texts();
        keys.into_iter()
            .filter(|key| !key.starts_with("tenure:token") && key != "tenure:{token}:start")
            .collect()
    }

    pub(crate) fn is_held(&self, key: &str) -> bool {
        self.redis(&["EXISTS", key]).int().unwrap() == 1
    }

    /// Waits until a key exists if `held` is true, and until it is deleted otherwise.
    pub(crate) fn until_held(&self, key: &str, held: bool) {
        until(&format!("{key} held: {held}"), || self.is_held(key) == held);
    }
}

/// Adds a long request timeout to a URL, so that a busy machine does not fail the test.
pub(crate) fn with_long_timeout(url: &str) -> String {
    let joint = if url.contains('?') { '&' } else { '?' };
    format!("{url}{joint}timeout=60s")
}

/// The program under test, with no engine in its environment and no ignored signal. The test runner itself may be a
/// background job, which ignores some signals.
pub(crate) fn tenure(words: &[&str]) -> Command {
    let mut command = Command::new("env");
    command.args(["--default-signal=HUP,INT,QUIT,TERM,USR1,USR2", env!("CARGO_BIN_EXE_tenure")]).args(words);
    command.env_remove("TENURE_URL").env_remove("TENURE_URL_FILE").env_remove("TENURE_PARENT_URL");
    command
}

/// Moves the time of a nightly job from the manual to the recent past, because it is due only for some hours.
pub(crate) fn due_now(command: &str) -> String {
    let recently = format!("{}:00", (std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() / 3600 - 1) % 24);
    command.replace("03:00", "02:00").replace("02:00", &recently)
}

/// A script for `sh`, in which `$0` is the program under test.
pub(crate) fn shell(script: &str) -> Command {
    let mut shell = Command::new("sh");
    shell.args(["-c", script, env!("CARGO_BIN_EXE_tenure")]);
    shell
}

/// Creates the schema for locks in a database.
pub(crate) fn init(url: &str) {
    tenure(&["init", &with_long_timeout(url)]).exits(0);
}

/// A Redis server with these arguments.
pub(crate) fn redis(extra: &[&str]) -> RedisServer {
    let extra = extra.iter().map(|word| (*word).to_owned()).collect();
    RedisServer::start(RedisOptions { extra, ..RedisOptions::default() }).unwrap()
}

/// Returns a listener that answers no connection attempt, and the connections that fill its backlog.
pub(crate) fn silent_listener(address: (&str, u16)) -> (TcpListener, Vec<TcpStream>) {
    let listener = TcpListener::bind(address).unwrap();
    rustix::net::listen(&listener, 0).unwrap();
    let fill =
        || TcpStream::connect_timeout(&listener.local_addr().unwrap(), Duration::from_millis(300)).ok();
    let backlog = std::iter::from_fn(fill).collect();
    (listener, backlog)
}

/// Runs a command without input, and keeps its output.
pub(crate) trait Launch {
    fn launch(&mut self) -> Running;

    fn finish(&mut self) -> End {
        self.launch().end()
    }

    #[track_caller]
    fn exits(&mut self, code: i32) -> End {
        self.finish().exits(code)
    }
}

impl Launch for Command {
    fn launch(&mut self) -> Running {
        Running::start(self.stdin(Stdio::null()), None)
    }
}

/// A running command. Dropping it sends TERM, so that its child ends too.
pub(crate) struct Running {
    command: String,
    pub(crate) child: Child,
    // These are files, because a command's descendants could keep a pipe open forever.
    out: File,
    err: File,
}

impl Running {
    /// Standard output goes to a file, unless `stdout` is given.
    pub(crate) fn start(command: &mut Command, stdout: Option<Stdio>) -> Running {
        let out = tempfile::tempfile().unwrap();
        let err = tempfile::tempfile().unwrap();
        let stdout = stdout.unwrap_or_else(|| out.try_clone().unwrap().into());
        let child = command.stdout(stdout).stderr(err.try_clone().unwrap()).spawn().unwrap();
        Running { command: format!("{command:?}"), child, out, err }
    }

    pub(crate) fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }

    /// Sends SIGSTOP between two writes: `tenure` writes when it starts, and again after a third of its TTL. Suspending
    /// it in the middle of a write to SQLite would block all other clients, which is not what these tests are about.
    pub(crate) fn suspend_between_writes(&self) {
        std::thread::sleep(Duration::from_millis(200));
        self.signal(Signal::STOP);
    }

    /// Waits until the process has a handler for TERM. The handler for INT is installed before that.
    pub(crate) fn until_it_catches_signals(&self) {
        until("the process catches signals", || {
            let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid())).unwrap();
            let caught = status.lines().find_map(|line| line.strip_prefix("SigCgt:")).unwrap();
            u64::from_str_radix(caught.trim(), 16).unwrap() & (1 << (Signal::TERM.as_raw() - 1)) != 0
        });
    }

    /// Waits until standard error contains `part`.
    pub(crate) fn until_stderr_has(&self, part: &str) {
        until(&format!("standard error has {part:?}"), || self.stderr_has(part));
    }

    pub(crate) fn stderr_has(&self, part: &str) -> bool {
        self.stderr().contains(part)
    }

    /// Returns what the command has written to standard error so far.
    pub(crate) fn stderr(&self) -> String {
        let mut text = vec![0; self.err.metadata().unwrap().len().try_into().unwrap()];
        // No seek: the file offset is shared with the command, which writes there next.
        let length = std::os::unix::fs::FileExt::read_at(&self.err, &mut text, 0).unwrap();
        String::from_utf8_lossy(&text[..length]).into_owned()
    }

    pub(crate) fn pid(&self) -> String {
        self.child.id().to_string()
    }

    pub(crate) fn is_running(&mut self) -> bool {
        self.child.try_wait().unwrap().is_none()
    }

    pub(crate) fn end(self) -> End {
        self.end_within(HANG)
    }

    /// Waits for the exit, and asserts the exit status.
    #[track_caller]
    pub(crate) fn exits(self, code: i32) -> End {
        self.end().exits(code)
    }

    /// Sends a signal, and waits for the exit.
    pub(crate) fn end_by(self, signal: Signal) -> End {
        self.signal(signal);
        self.end()
    }

    pub(crate) fn end_within(mut self, limit: Duration) -> End {
        until_within(limit, "the command exits", || !self.is_running());
        let command = self.command.clone();
        let status = self.child.wait().unwrap();
        End { command, status, out: read(&mut self.out), err: read(&mut self.err) }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // The pid of a reaped process may have been reused.
        if matches!(self.child.try_wait(), Ok(None)) {
            let _ = kill_process(Pid::from_child(&self.child), Signal::TERM);
        }
        let begun = Instant::now();
        // A killed command leaves its lock behind, which matters only to a test that continues.
        let deadline = begun + if std::thread::panicking() { Duration::from_secs(2) } else { HANG };
        while matches!(self.child.try_wait(), Ok(None)) && Instant::now() < deadline {
            std::thread::sleep(pause(begun));
        }
        let _ = self.child.kill();
        let status = self.child.wait();
        if std::thread::panicking() {
            eprintln!(
                "the command exited with {status:?}, and printed: {}{}",
                read(&mut self.out),
                read(&mut self.err)
            );
        } else {
            assert!(Instant::now() < deadline, "the command ignored SIGTERM: {}", read(&mut self.err));
        }
    }
}

fn read(file: &mut File) -> String {
    let mut text = String::new();
    file.seek(SeekFrom::Start(0)).unwrap();
    file.read_to_string(&mut text).unwrap();
    text
}

/// Polls until the condition holds.
pub(crate) fn until(what: &str, condition: impl FnMut() -> bool) {
    until_within(HANG, what, condition);
}

pub(crate) fn until_within(limit: Duration, what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + limit;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting until: {what}");
        std::thread::sleep(pause(deadline - limit));
    }
}

/// Waits until exactly one waiter is in the queue of `key`.
pub(crate) fn until_queued(url: &str, key: &str) {
    until("a waiter is in the queue", || {
        tenure(&["who", "--json", "--engine", url, key]).finish().out.contains("\"waiting\":1")
    });
}

/// Whether a process is running. A zombie is not.
pub(crate) fn runs(pid: &str) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(") ").is_some_and(|(_, rest)| !rest.starts_with('Z'))
}

/// The pid of the supervisor of a `tenure run`.
pub(crate) fn supervisor_of(run: &Running) -> String {
    let path = format!("/proc/{0}/task/{0}/children", run.pid());
    std::fs::read_to_string(path).unwrap().trim().to_owned()
}

pub(crate) fn kill(pid: &str, signal: Signal) {
    kill_process(Pid::from_raw(pid.parse().unwrap()).unwrap(), signal).unwrap();
}
