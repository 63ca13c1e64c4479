//! A client in a process of its own, whose environment and home a test prepares.

use std::io::{BufRead, BufReader, Write};
use std::path::PathBuf;
use std::process::{Child, ChildStdout, Command, ExitCode, Stdio};

use tempfile::TempDir;

use crate::MIN_TTL;
use crate::deployment::Minio;

/// The variable that turns this program into a child.
pub(crate) const URL: &str = "TENURE_S3_CHILD_URL";
pub(crate) const KEY: &str = "child";
/// The input that the child expects, and that nothing else may consume.
const RELEASE: &str = "release\n";

/// Holds a lock until a line arrives. It prints `held`, and then the outcome of the release, or else an error.
pub(crate) async fn main(url: &str) -> ExitCode {
    let hold = async {
        let tenure = tenure::connect(url).await?;
        let lease = tenure.mutex(KEY).ttl(MIN_TTL).acquire().await?;
        println!("held");
        assert_eq!(std::io::stdin().lines().next().unwrap().unwrap(), RELEASE.trim_end());
        assert!(lease.is_held(), "the lock was lost");
        println!("{:?}", lease.release().await?);
        tenure.close().await
    };
    hold.await.inspect_err(|error| println!("{error:?}")).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

/// The environment of a child. It starts without credentials, and with the metadata lookup turned off.
pub(crate) struct Machine {
    command: Command,
    home: TempDir,
}

impl Machine {
    pub(crate) fn new(minio: &Minio) -> Machine {
        let home = tempfile::tempdir().unwrap();
        let mut command = Command::new(std::env::current_exe().unwrap());
        minio.server.isolate(&mut command);
        command.env("HOME", home.path()).env_remove("AWS_ACCESS_KEY_ID").env_remove("AWS_SECRET_ACCESS_KEY");
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        Machine { command, home }
    }

    /// Like [`new`](Machine::new), but with the server's root keys in the environment.
    pub(crate) fn with_root_keys(minio: &Minio) -> Machine {
        let mut machine = Machine::new(minio);
        let keys = tenure_lab::server::MinioServer::credentials();
        machine.set("AWS_ACCESS_KEY_ID", keys.user.unwrap()).set("AWS_SECRET_ACCESS_KEY", keys.password);
        machine
    }

    pub(crate) fn set(&mut self, name: &str, value: impl AsRef<std::ffi::OsStr>) -> &mut Machine {
        self.command.env(name, value);
        self
    }

    /// Writes a file below the home in one step, and returns its path.
    pub(crate) fn write(&self, name: &str, text: &str) -> PathBuf {
        let path = self.home.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path.with_extension("new"), text).unwrap();
        std::fs::rename(path.with_extension("new"), &path).unwrap();
        path
    }

    fn spawn(&mut self, url: &str) -> Holder {
        let mut child = self.command.env(URL, url).spawn().unwrap();
        Holder { output: BufReader::new(child.stdout.take().unwrap()), child }
    }

    /// Starts a child, and waits until it holds its lock.
    #[track_caller]
    pub(crate) fn hold(&mut self, url: &str) -> Holder {
        let mut holder = self.spawn(url);
        assert_eq!(holder.line(), "held");
        holder
    }

    /// Runs a child that must acquire and release its lock. Its input is there from the start.
    #[track_caller]
    pub(crate) fn assert_locks(&mut self, url: &str) {
        let mut holder = self.spawn(&crate::patient(url));
        holder.child.stdin.take().unwrap().write_all(RELEASE.as_bytes()).unwrap();
        assert_eq!(holder.line(), "held");
        assert_eq!(holder.line(), "Released");
    }

    /// Runs a child that must fail with an error that begins with `kind` and contains `text`. Returns that error.
    #[track_caller]
    pub(crate) fn assert_fails(&mut self, url: &str, kind: &str, text: &str) -> String {
        let error = self.spawn(&crate::patient(url)).line();
        assert!(error.starts_with(kind) && error.contains(text), "expected {kind} with {text:?}: {error}");
        error
    }
}

/// A running child. Dropping it kills the process.
pub(crate) struct Holder {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Holder {
    fn line(&mut self) -> String {
        let mut line = String::new();
        self.output.read_line(&mut line).unwrap();
        line.trim_end().to_owned()
    }

    /// Checks that the child has held its lock all the time, and lets it release.
    #[track_caller]
    pub(crate) fn release(mut self) {
        self.child.stdin.take().unwrap().write_all(RELEASE.as_bytes()).unwrap();
        assert_eq!(self.line(), "Released");
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
