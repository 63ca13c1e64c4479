//! Cancelling everything other than a mutex: as the sweeps of `cancel`, with one kind of request per worker (R3).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tenure::{Begun, Key, Lock, Tenure};

use super::tools::*;
use crate::harness::Harness;

cases! { sweeps:

/// Readers, permits, sets of locks, candidates and jobs that run once, dropped at each instant from 0 to 5 ms.
async fn r3_everything_is_swept_free(h) needs [Processors] {
    let tenure = h.tenure().await;
    let workers = workers(h, &tenure);
    assert_it_was_a_sweep(&sweep(workers.into_iter().map(|(_, request)| request).collect()).await);
    nothing_but_records(h).await;
    tenure.close().await.expect("closed");
    nothing_but_records(h).await;
}

/// The same while another client holds the keys now and then, so that drops fall into waits and hand-overs.
async fn r3_everything_is_swept_contended(h) needs [Processors] {
    let (tenure, other) = (h.tenure().await, h.tenure().await);
    let (stop, mut rivals) = (Arc::new(AtomicBool::new(false)), Vec::new());
    let workers = workers(h, &tenure);
    for (rival, _) in &workers {
        rivals.push(contending(rival(&other), stop.clone()));
    }
    let swept = sweep(workers.into_iter().map(|(_, request)| request).collect()).await;
    stop.store(true, Ordering::SeqCst);
    for rival in rivals {
        rival.await.expect("no panic");
    }
    assert_it_was_a_sweep(&swept);
    nothing_but_records(h).await;
    tenure.close().await.expect("closed");
    nothing_but_records(h).await;
}

}

/// Makes the lock by which another client blocks a worker.
type Rival = Box<dyn Fn(&Tenure) -> Lock + Send + Sync>;

fn workers(h: &dyn Harness, tenure: &Tenure) -> Vec<(Rival, Request)> {
    let promises = h.promises();
    let mut workers: Vec<(Rival, Request)> = Vec::new();
    let mutex = |key: &Key| -> Rival {
        let key = key.clone();
        Box::new(move |tenure| tenure.mutex(&key))
    };

    let office = key("office");
    let election = tenure.election(&office).ttl(LONG);
    workers.push((
        mutex(&office),
        request(move || {
            let election = election.clone();
            async move { election.campaign("me").await }
        }),
    ));
    let keys = ["set-a", "set-b", "set-c"].map(key);
    let set = tenure.lock_set(keys.iter().map(|key| tenure.mutex(key).ttl(LONG)).collect::<Vec<_>>());
    workers.push((
        mutex(&keys[1]),
        request(move || {
            let set = set.clone();
            async move { set.acquire().await }
        }),
    ));
    if promises.notes {
        let job = key("job");
        // A run that is dropped has failed, so that the next one begins.
        let once = tenure.once(&job).tick("1").retry_failed(true).ttl(LONG);
        workers.push((
            mutex(&job),
            request(move || {
                let once = once.clone();
                async move { once.begin().await.map(|begun| matches!(begun, Begun::Now(_)).then_some(begun)) }
            }),
        ));
    }
    if promises.shared {
        let read = key("read");
        workers.push((mutex(&read), request_for(tenure.rw_lock(&read).read())));
    }
    if promises.permits {
        let permits = key("permits");
        let request = request_for(tenure.semaphore(&permits, 3).permits(2));
        workers.push((Box::new(move |tenure| tenure.semaphore(&permits, 3).permits(2)), request));
    }
    workers
}
