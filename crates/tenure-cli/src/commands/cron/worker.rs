//! The runner's side of an [attempt](super::attempt).

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt as _;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::sync::mpsc;

use super::attempt::{DIED, FailedRun, Order, Outcome, Report, Request, SUBCOMMAND};
use crate::supervisor::process::current_executable;
use crate::supervisor::protocol::{decode, encode};

/// Starts the process of an attempt, passes orders to it, and returns its report and its verdict once it
/// has ended.
pub(super) async fn run(
    request: Request,
    orders: mpsc::UnboundedReceiver<Order>,
) -> (Report, Option<FailedRun>) {
    let failed = |reason| Report { outcome: Outcome::Unavailable(reason), ..Report::default() };
    match spawn() {
        Ok(channel) => {
            let replies = converse(channel, &request, orders).await;
            let latest_first = || replies.rsplit(|byte| *byte == b'\n');
            let report = latest_first().find_map(decode).unwrap_or_else(|| failed(DIED.to_owned()));
            (report, latest_first().find_map(decode::<Option<FailedRun>>).flatten())
        }
        Err(error) => (failed(format!("no process could be started: {error}")), None),
    }
}

fn spawn() -> io::Result<UnixStream> {
    let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
    ours.set_nonblocking(true)?;
    let ours = UnixStream::from_std(ours)?;
    // In its own process group, it does not receive the runner's Ctrl-C. The runner reaps all of its children together.
    current_executable().arg(SUBCOMMAND).process_group(0).stdin(OwnedFd::from(theirs)).spawn()?;
    Ok(ours)
}

/// Errors need no handling, because they mean that the process has ended, with or without a report.
async fn converse(
    mut channel: UnixStream,
    request: &Request,
    mut orders: mpsc::UnboundedReceiver<Order>,
) -> Vec<u8> {
    let (mut reader, mut writer) = channel.split();
    let _ = writer.write_all(&encode(request)).await;
    let mut replies = Vec::new();
    loop {
        tokio::select! {
            read = reader.read_buf(&mut replies) => if !matches!(read, Ok(1..)) {
                return replies;
            },
            Some(order) = orders.recv() => drop(writer.write_all(&encode(&order)).await),
        }
    }
}
