//! Performs a deployment's operations in order while the workers run.
//!
//! Operations block, so they run on a dedicated thread, and faults continue to hit the workers meanwhile. The thread
//! stops after an operation once the time is up and each operation has been performed. If the [`Operator`] is dropped
//! earlier, the thread's waits end immediately, and it begins no further operation.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender, TryRecvError};
use std::time::{Duration, Instant};

use tenure_lab::judge::{Annotation, Recorder, What};
use tenure_lab::server::OperationError;

use super::deployment::Deployment;
use super::faults::Fault;
use super::prune;

/// How long an interrupted run waits for the current operation. After that, the servers' watchdogs clean up.
const ABORT_TIMEOUT: Duration = Duration::from_secs(3);

/// What an operation knows about the workers.
pub(super) struct Workload {
    pub(super) keys: Vec<String>,
    ttl: Duration,
    restart_wait: Duration,
    /// Disconnects when the run is interrupted.
    aborted: Receiver<()>,
}

impl Workload {
    /// Lets the workers run for a while against the store in its current state.
    pub(super) fn run_for(&self, duration: Duration) {
        let _ = self.aborted.recv_timeout(duration);
    }

    /// Like [`run_for`](Workload::run_for), for a multiple of the TTL.
    pub(super) fn run_for_ttls(&self, ttls: f64) {
        self.run_for(self.ttl.mul_f64(ttls));
    }

    /// Lets the workers get locks from a new Redis primary, so that the next operation meets holders.
    pub(super) fn run_on_new_primary(&self) {
        self.run_for(self.restart_wait + self.ttl / 2);
    }

    fn is_aborted(&self) -> bool {
        self.aborted.try_recv() == Err(TryRecvError::Disconnected)
    }
}

/// The operations of a run.
pub(super) struct Schedule {
    pub(super) deployment: Arc<dyn Deployment>,
    pub(super) operations: Vec<Fault>,
    pub(super) keys: Vec<String>,
    pub(super) ttl: Duration,
    pub(super) restart_wait: Duration,
}

/// The handle of the thread that performs the operations.
pub(super) struct Operator {
    /// Each operation that was performed, or the error that ended the thread.
    reports: Receiver<io::Result<Fault>>,
    abort: Option<Sender<()>>,
}

impl Operator {
    pub(super) fn start(schedule: Schedule, until: Instant, recorder: Recorder) -> io::Result<Operator> {
        let (abort, aborted) = mpsc::channel();
        let (report, reports) = mpsc::channel();
        std::thread::Builder::new().name("operator".to_owned()).spawn(move || {
            // The schedule is consumed first, so the deployment is released when the channel disconnects.
            if let Err(error) = schedule.run(until, aborted, &recorder, &report) {
                let _ = report.send(Err(error));
            }
        })?;
        Ok(Operator { reports, abort: Some(abort) })
    }

    /// Adds the operations since the last call to `counts`, and returns whether more will follow.
    pub(super) fn poll(&self, counts: &mut BTreeMap<Fault, usize>) -> io::Result<bool> {
        loop {
            match self.reports.try_recv() {
                Ok(operation) => *counts.entry(operation?).or_default() += 1,
                Err(error) => return Ok(error == TryRecvError::Empty),
            }
        }
    }
}

impl Drop for Operator {
    fn drop(&mut self) {
        self.abort = None;
        let deadline = Instant::now() + ABORT_TIMEOUT;
        let next = || self.reports.recv_timeout(deadline.saturating_duration_since(Instant::now()));
        while !matches!(next(), Err(RecvTimeoutError::Disconnected | RecvTimeoutError::Timeout)) {}
    }
}

impl Schedule {
    fn run(
        self,
        until: Instant,
        aborted: Receiver<()>,
        recorder: &Recorder,
        report: &Sender<io::Result<Fault>>,
    ) -> io::Result<()> {
        let workload = Workload { keys: self.keys, ttl: self.ttl, restart_wait: self.restart_wait, aborted };
        let record = |text: String| recorder.record_plain(u32::MAX, What::Fault(text));
        for (performed, operation) in self.operations.iter().cycle().enumerate() {
            workload.run_for_ttls(0.5);
            let is_over = performed >= self.operations.len() && Instant::now() >= until;
            if is_over || workload.is_aborted() {
                break;
            }
            record(format!("store: {operation} begins"));
            let outcome = match operation {
                Fault::Prune => {
                    prune::repeatedly(&self.deployment.url(), &workload).map_err(OperationError::from)
                }
                other => self.deployment.perform(*other, &workload),
            };
            record(format!("store: {operation} ends"));
            let _ = report.send(Ok(*operation));
            match outcome {
                Ok(()) => {}
                Err(OperationError::ReplicationStopped(why)) => {
                    recorder.annotate(Annotation::ReplicationStopped { at: recorder.now(), why });
                    break;
                }
                Err(error) => {
                    return Err(io::Error::other(format!("the operation {operation} failed: {error}")));
                }
            }
        }
        Ok(())
    }
}
