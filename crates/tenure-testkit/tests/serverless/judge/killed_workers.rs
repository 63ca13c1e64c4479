//! A correct worker may be killed at any time, so its history must always show the renewals of its lease.

use std::sync::Arc;
use std::time::Duration;

use tenure::engine::memory::Memory;
use tenure::engine::{Clock, Moment};
use tenure::{Background, Key, Tenure};
use tenure_lab::judge::{Event, History, Recorder, What, loss_told};
use tenure_lab::register::Counter;
use tenure_lab::work::{FailedRuns, Pace, Protected, Worker};

use super::expectations;

/// Most work lasts longer than this.
const TTL: Duration = Duration::from_millis(100);

#[derive(Debug)]
struct ClientClock(Background);

impl Clock for ClientClock {
    fn now(&self) -> Moment {
        self.0.now()
    }
}

fn client_and_worker() -> (Tenure, Worker) {
    let background = Background::on_this_runtime(1);
    let recorder = Recorder::new(Arc::new(ClientClock(background.clone())));
    let tenure = Tenure::with_background(Arc::new(Memory::new(&background)), background);
    (tenure, Worker { client: 0, longest_term: TTL * 10, recorder })
}

/// Checks the history that a kill would leave, at many times during `work`.
async fn assert_may_be_killed(worker: &Worker, work: impl Future) {
    let Worker { client, recorder, .. } = worker;
    let check = async {
        for _ in 0..300 {
            tokio::time::sleep(TTL / 3).await;
            let mut events = recorder.history().events().to_vec();
            assert!(events.iter().any(|event| matches!(event.what, What::Acquired { .. })));
            events.push(Event { at: recorder.now(), client: *client, key: None, what: What::Died });
            loss_told::check(&History::new(events), &expectations()).expect("no lease was lost");
        }
    };
    tokio::select! {
        _ = work => panic!("the worker has stopped"),
        () = check => {}
    }
}

#[tokio::test(start_paused = true)]
async fn a_holder_may_be_killed_after_a_renewal() {
    let (tenure, worker) = client_and_worker();
    let folder = tempfile::tempdir().unwrap();
    let protected = Protected::Plain(Counter::within(folder.path()));
    let work = worker.work(Pace::Slow, || tenure.mutex("stock").ttl(TTL), &protected, || false);
    assert_may_be_killed(&worker, work).await;
}

#[tokio::test(start_paused = true)]
async fn a_job_may_be_killed_after_a_renewal() {
    let (tenure, worker) = client_and_worker();
    let key = Key::new("report").unwrap();
    let job = tenure.once("report").ttl(TTL);
    assert_may_be_killed(&worker, worker.run_jobs(&job, &key, FailedRuns::Count, Duration::ZERO, || false))
        .await;
}
