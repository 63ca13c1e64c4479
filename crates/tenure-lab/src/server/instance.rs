//! The life cycle that all servers share.
//!
//! A [`Server`] owns a folder and ports for its whole life, and a process while it runs. A restart therefore
//! keeps its address. The [`Store`] supplies the command and the readiness check.

use std::fmt::Debug;
use std::fs::Permissions;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::MutexGuard;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use tempfile::TempDir;
use tenure::internals::unpoisoned::Mutex;

use super::account::Account;
use super::certificate::write_certificate;
use super::clock::{clock_library, set_clock, use_clock};
use super::ports::loopback;
use super::process::{Process, tail};
use super::profile::{client_port, copy_seed, is_tuned};
use super::wait::{poll, until};
use super::{Data, free_port};
use crate::patience::{HANG, pause};

/// The maximum number of attempts to start a server whose ports other processes take.
const MAX_START_ATTEMPTS: usize = 5;
/// How long a server may take to shut down after a signal.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// The store-specific part of a server: how to start it, and how to tell that it is ready.
pub trait Store: Debug + Sized {
    /// The store's name in messages and folders.
    const NAME: &'static str;
    /// The account for a server that refuses to run as root, used if root runs the tests.
    const ACCOUNT: Option<&'static str> = None;
    /// The signal for a clean shutdown, if a kill would leave resources behind.
    const ENDS_BY: Option<Signal> = None;
    /// The data folder inside the server's folder, deleted when the data is dropped.
    const DATA: &'static str = "data";

    /// Writes the files that the server reads, and returns the command that starts it.
    ///
    /// # Errors
    /// If the files cannot be written.
    fn command(server: &Server<Self>) -> io::Result<Command>;

    /// Returns whether this process serves clients. Another process that took its port must not count.
    fn serves(server: &Server<Self>) -> bool;

    /// Whether the server needs a certificate.
    fn tls(&self) -> bool {
        false
    }

    /// Whether the server uses a clock that the test may [step](Server::step_clock).
    fn own_clock(&self) -> bool {
        false
    }

    /// Whether the folder is in memory, for a server that syncs each write regardless of its settings.
    fn in_memory(&self) -> bool {
        false
    }
}

/// A server process with a dedicated folder and dedicated ports.
#[derive(Debug)]
pub struct Server<S: Store> {
    pub(super) store: S,
    /// The first port is for clients; the use of the others depends on the store.
    pub(super) ports: [u16; 4],
    account: Option<Account>,
    process: Mutex<Option<Process>>,
    // Fields are dropped in order, so the folder is deleted after the process has exited.
    folder: TempDir,
}

impl<S: Store> Server<S> {
    /// Prepares the folder and ports, without starting the process.
    pub(super) fn new(store: S) -> io::Result<Server<S>> {
        let mut builder = tempfile::Builder::new();
        let prefix = format!("tenure-{}-", S::NAME.to_lowercase());
        // The server's account needs access.
        let builder = builder.prefix(&prefix).permissions(Permissions::from_mode(0o755));
        let memory = Path::new("/dev/shm");
        let folder = if is_tuned() && store.in_memory() && memory.is_dir() {
            builder.tempdir_in(memory)?
        } else {
            builder.tempdir()?
        };
        let account = S::ACCOUNT.map_or(Ok(None), Account::of)?;
        let ports = [client_port()?, free_port()?, free_port()?, free_port()?];
        let server = Server { store, ports, account, process: Mutex::new(None), folder };
        copy_seed(server.folder())?;
        server.chown(server.folder())?;
        if server.store.tls() {
            write_certificate(server.folder())?;
            server.chown(&server.key())?;
        }
        if server.store.own_clock() {
            set_clock(server.folder(), 0)?;
        }
        Ok(server)
    }

    /// Starts a new server and waits until it is ready. If one of its ports is taken, another server is
    /// tried.
    pub(super) fn started(mut new: impl FnMut() -> io::Result<Server<S>>) -> io::Result<Server<S>> {
        let mut retries = 1..MAX_START_ATTEMPTS;
        loop {
            let server = new()?;
            let is_taken = || server.log().to_lowercase().contains("address already in use");
            match server.launch() {
                Err(_) if is_taken() && retries.next().is_some() => {}
                launched => return launched.map(|()| server),
            }
        }
    }

    fn launch(&self) -> io::Result<()> {
        self.spawn()?;
        self.wait()
    }

    pub(super) fn spawn(&self) -> io::Result<()> {
        let mut command = S::command(self)?;
        self.as_account(&mut command);
        if self.store.own_clock() {
            use_clock(&mut command, self.folder());
        }
        // The log of an earlier start must not be mistaken for this one's.
        std::fs::write(self.log_path(), "")?;
        *self.lock() = Some(Process::start(command, &self.log_path(), Some(self.folder()))?);
        Ok(())
    }

    /// Waits until the server is ready for clients.
    pub(super) fn wait(&self) -> io::Result<()> {
        let started = Instant::now();
        let reason = loop {
            if !self.lock().as_mut().is_some_and(Process::is_running) {
                break "the process exited";
            }
            if S::serves(self) {
                return Ok(());
            }
            if started.elapsed() > HANG {
                break "it did not reply in time";
            }
            std::thread::sleep(pause(started));
        };
        self.kill();
        let name = S::NAME;
        let log = tail(&self.log());
        Err(io::Error::other(format!("{name} did not start: {reason}; its log ends:\n{log}")))
    }

    /// Makes a command run under the server's account.
    pub(super) fn as_account(&self, command: &mut Command) {
        if S::ACCOUNT.is_some() {
            // The account may have no access to the working directory of the tests.
            command.current_dir(self.folder());
        }
        if let Some(Account { user, group }) = self.account {
            command.gid(group).uid(user);
        }
    }

    /// Makes the server's account the owner of a file or folder.
    pub(super) fn chown(&self, path: &Path) -> io::Result<()> {
        self.account.map_or(Ok(()), |Account { user, group }| chown(path, Some(user), Some(group)))
    }

    /// Returns the reason why server clocks cannot be adjusted on this machine, if there is one.
    #[must_use]
    pub fn clock_missing() -> Option<String> {
        clock_library().is_none().then(|| "libfaketime is not installed (package faketime)".to_owned())
    }

    /// Sets the server's clock `seconds` ahead of the machine's.
    ///
    /// # Errors
    /// If the server was started without an adjustable clock.
    pub fn step_clock(&self, seconds: i64) -> io::Result<()> {
        if self.store.own_clock() {
            set_clock(self.folder(), seconds)
        } else {
            Err(io::Error::other("the server must be started with the option `own_clock`"))
        }
    }

    /// The address for clients.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        loopback(self.ports[0])
    }

    /// Returns the folder that contains the server's data and log.
    #[must_use]
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// The certificate that clients have to trust, for `localhost` and `127.0.0.1`.
    #[must_use]
    pub fn certificate(&self) -> PathBuf {
        self.folder().join("certificate.pem")
    }

    /// Returns the path of the certificate, percent-encoded for the URL parameter `ca`.
    pub fn ca(&self) -> String {
        crate::server::percent(&self.certificate().to_string_lossy())
    }

    /// Returns whether the server accepts TLS.
    pub fn has_tls(&self) -> bool {
        self.store.tls()
    }

    pub(super) fn key(&self) -> PathBuf {
        self.folder().join("key.pem")
    }

    /// The server's log since its last start.
    #[must_use]
    pub fn log(&self) -> String {
        std::fs::read_to_string(self.log_path()).unwrap_or_default()
    }

    fn log_path(&self) -> PathBuf {
        self.folder().join("log")
    }

    /// Returns the process ID, unless the server was stopped.
    #[must_use]
    pub fn process_id(&self) -> Option<u32> {
        self.lock().as_ref().map(Process::id)
    }

    /// Pauses the server and its children (SIGSTOP). Connections stay open and requests wait in the kernel.
    ///
    /// # Errors
    /// If the server is not running.
    pub fn pause(&self) -> io::Result<()> {
        self.with_process(Process::pause)
    }

    /// Resumes the server (SIGCONT).
    ///
    /// # Errors
    /// If the server is not running.
    pub fn resume(&self) -> io::Result<()> {
        self.with_process(Process::resume)
    }

    fn with_process(&self, act: impl FnOnce(&Process) -> io::Result<()>) -> io::Result<()> {
        match &*self.lock() {
            Some(process) => act(process),
            None => Err(io::Error::other(format!("{} is not running", S::NAME))),
        }
    }

    /// Kills the server (SIGKILL) and waits until it has exited.
    pub fn kill(&self) {
        *self.lock() = None;
    }

    /// Shuts the server down (SIGTERM), and waits until it has exited.
    ///
    /// # Errors
    /// If the server is not running, or does not exit in time.
    pub fn shut_down(&self) -> io::Result<()> {
        self.shut_down_by(Signal::TERM)
    }

    /// Unlike [`stop_with`](Server::stop_with), this fails if the shutdown is not completed.
    pub(super) fn shut_down_by(&self, signal: Signal) -> io::Result<()> {
        self.with_process(|process| process.signal(signal))?;
        until("the server shuts down", || !self.lock().as_mut().is_some_and(Process::is_running))?;
        self.kill();
        Ok(())
    }

    /// Sends a shutdown signal, and kills the server if it does not exit in time.
    pub(super) fn stop_with(&self, signal: Signal) {
        if let Some(mut process) = self.lock().take() {
            // A paused process cannot handle the signal. An error means that it has already exited.
            let _ = process.resume();
            let _ = process.signal(signal);
            poll(SHUTDOWN_TIMEOUT, || (!process.is_running()).then_some(()));
        }
    }

    /// Kills the server if it runs, and restarts it on the same ports.
    pub(super) fn relaunch(&self, data: Data) -> io::Result<()> {
        if data == Data::Kept {
            self.kill();
            return self.launch();
        }
        if let Some(signal) = S::ENDS_BY {
            self.stop_with(signal);
        }
        self.kill();
        match std::fs::remove_dir_all(self.folder().join(S::DATA)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => self.launch(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<Process>> {
        self.process.lock()
    }
}

impl<S: Store> Drop for Server<S> {
    fn drop(&mut self) {
        if let Some(signal) = S::ENDS_BY {
            self.stop_with(signal);
        }
    }
}
