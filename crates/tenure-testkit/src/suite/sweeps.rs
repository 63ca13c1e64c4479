//! Cancel safety (R3) of the primitives other than the mutex. The sweeps are those of `cancel`, with one kind of
//! request per worker.

use tenure::{Begun, Lock, Tenure};

use super::tools::assertions::assert_only_run_records;
use super::tools::cancellation::{Request, request, request_for, sweep};
use super::tools::keys::{LONG_TTL, key};
use super::tools::scenarios::Competitors;
use crate::harness::Harness;

cases! { sweeps:

/// Readers, permits, lock sets, candidates and run-once jobs are cancelled after 0 to 5 ms, and leave nothing
/// behind.
async fn r3_cancelling_uncontended_primitives_leaves_nothing(h) needs [Processors] {
    sweep_everything(h, None).await;
}

/// Another client keeps acquiring and releasing the keys, so the cancellations also hit waits and handoffs.
async fn r3_cancelling_contended_primitives_leaves_nothing(h) needs [Processors] {
    sweep_everything(h, Some(&h.tenure().await)).await;
}

}

async fn sweep_everything(h: &dyn Harness, other: Option<&Tenure>) {
    let tenure = h.tenure().await;
    let (blocking, requests): (Vec<_>, _) = workers(h, &tenure, other.unwrap_or(&tenure)).into_iter().unzip();
    let competitors = Competitors::start(blocking.into_iter().filter(|_| other.is_some()));
    sweep(requests).await;
    competitors.stop().join_all().await;
    assert_only_run_records(h).await;
    tenure.close().await.expect("closed");
    assert_only_run_records(h).await;
}

/// Returns each worker's request, together with the lock with which `other` can block it.
fn workers(h: &dyn Harness, tenure: &Tenure, other: &Tenure) -> Vec<(Lock, Request)> {
    let [leadership, job, read, permits] = ["office", "job", "read", "permits"].map(key);
    let keys = ["set-a", "set-b", "set-c"].map(key);
    let election = tenure.election(&leadership).ttl(LONG_TTL);
    let set = tenure.lock_set(keys.iter().map(|key| tenure.mutex(key).ttl(LONG_TTL)).collect::<Vec<_>>());
    let mut workers = vec![
        (
            other.mutex(&leadership),
            request(election, |election| async move { election.campaign("me").await }),
        ),
        (other.mutex(&keys[1]), request(set, |set| async move { set.acquire().await })),
    ];
    if h.guarantees().run_records {
        // A dropped run counts as failed, so the next attempt runs the job again.
        let once = tenure.once(&job).tick("1").retry_failed(true).ttl(LONG_TTL);
        let begin = request(once, |once| async move {
            once.begin().await.map(|begun| matches!(begun, Begun::Now(_)).then_some(begun))
        });
        workers.push((other.mutex(&job), begin));
    }
    if h.guarantees().shared {
        workers.push((other.mutex(&read), request_for(tenure.rw_lock(&read).read_lock())));
    }
    if h.guarantees().permits {
        let two = |client: &Tenure| client.semaphore(&permits, 3).permits(2);
        workers.push((two(other), request_for(two(tenure))));
    }
    workers
}
