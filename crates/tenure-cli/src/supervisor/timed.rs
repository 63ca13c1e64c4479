//! Runs a shell command that holds no lock, for a limited time.
//!
//! As for a [hook](super::hook), the timeout is passed to a supervisor as if it were a lease's deadline. Only that
//! supervisor waits for the command and signals it, and its reports arrive over a socket. This process therefore never
//! uses a process ID, and the caller may reap all of its children at any time. The caller must reap the supervisor.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::ExitStatus;
use std::time::Duration;

use tenure::engine::Moment;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::net::unix::OwnedReadHalf;
use tokio::time;

use super::handle::STALL_TIMEOUT;
use super::process::{SUBCOMMAND, current_executable, send_start};
use super::protocol::{OnLost, Order, Report, Setup, Start, decode, encode};

/// How long to wait until the supervisor reports a kill. On macOS, it first suspends the command, and waits up to 2 s
/// for `ps`.
const KILL_REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// How the command has ended.
pub(crate) enum End {
    Exited(ExitStatus),
    NotStarted(io::Error),
    /// The command, or a process that it had left behind, was killed at the timeout.
    TimedOut,
    Aborted,
    SupervisorDied,
}

/// Runs `script` until all of its processes have exited. They are killed after `timeout`, or when `abort` completes.
///
/// The script's standard input is empty, and all of its output goes to standard error.
pub(crate) async fn run(
    script: &str,
    variables: Vec<(String, String)>,
    timeout: Duration,
    abort: impl Future<Output = ()>,
) -> End {
    let (reports, mut orders) = match start(script, variables, timeout) {
        Ok(channel) => channel.into_split(),
        Err(error) => return End::NotStarted(error),
    };
    let mut finished = std::pin::pin!(read_reports(reports));
    let end = tokio::select! {
        biased;
        end = &mut finished => return end,
        () = abort => End::Aborted,
        () = time::sleep(timeout + STALL_TIMEOUT) => End::TimedOut,
    };
    // The supervisor may just have exited. A process that survives SIGKILL must not keep the caller waiting.
    let _ = orders.write_all(&encode(&Order::Kill)).await;
    let _ = time::timeout(KILL_REPORT_TIMEOUT, finished).await;
    end
}

fn start(script: &str, variables: Vec<(String, String)>, timeout: Duration) -> io::Result<UnixStream> {
    let (channel, theirs) = std::os::unix::net::UnixStream::pair()?;
    current_executable()
        .args([SUBCOMMAND, "--", "/bin/sh", "-c", script])
        // The tokens of an enclosing `tenure` would seem to belong to the script's `TENURE_KEY`.
        .env_remove("TENURE_TOKEN")
        .env_remove("TENURE_TOKENS")
        .process_group(0)
        .stdin(OwnedFd::from(theirs))
        .stdout(io::stderr())
        .spawn()?;
    let setup = Setup {
        // The supervisor sends SIGKILL 2% of the TTL before this deadline.
        valid_until: Moment::now() + timeout + timeout / 50,
        ttl: timeout,
        grace: Duration::ZERO,
        on_lost: OnLost::Kill,
        release_at_exit: false,
        nohup_detaches: false,
    };
    send_start(&channel, &Start { setup, variables }, &[File::open("/dev/null")?.as_fd()])?;
    channel.set_nonblocking(true)?;
    UnixStream::from_std(channel)
}

async fn read_reports(reports: OwnedReadHalf) -> End {
    let mut reports = BufReader::new(reports).lines();
    let mut end = End::SupervisorDied;
    while let Ok(Some(line)) = reports.next_line().await {
        match decode(line.as_bytes()) {
            Some(Report::Failed(errno)) => return End::NotStarted(io::Error::from_raw_os_error(errno)),
            Some(Report::Expiring) => end = End::TimedOut,
            Some(Report::Exited(status)) if !matches!(end, End::TimedOut) => {
                end = End::Exited(ExitStatus::from_raw(status));
            }
            Some(Report::Finished) => break,
            _ => {}
        }
    }
    end
}
