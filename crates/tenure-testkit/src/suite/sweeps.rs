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
    let lanes = lanes(h, &tenure);
    assert_it_was_a_sweep(&sweep(lanes.into_iter().map(|(_, ask)| ask).collect()).await);
    nothing_but_records(h).await;
    tenure.close().await.expect("closed");
    nothing_but_records(h).await;
}

/// The same while another client holds the keys now and then, so that drops fall into waits and hand-overs.
async fn r3_everything_is_swept_contended(h) needs [Processors] {
    let (tenure, other) = (h.tenure().await, h.tenure().await);
    let (stop, mut rivals) = (Arc::new(AtomicBool::new(false)), Vec::new());
    let lanes = lanes(h, &tenure);
    for (rival, _) in &lanes {
        rivals.push(taking_and_giving(rival(&other), stop.clone()));
    }
    let swept = sweep(lanes.into_iter().map(|(_, ask)| ask).collect()).await;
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

fn lanes(h: &dyn Harness, tenure: &Tenure) -> Vec<(Rival, Ask)> {
    let promises = h.promises();
    let mut lanes: Vec<(Rival, Ask)> = Vec::new();
    let mutex = |key: &Key| -> Rival {
        let key = key.clone();
        Box::new(move |tenure| tenure.mutex(&key))
    };

    let office = key("office");
    let election = tenure.election(&office).ttl(LONG);
    lanes.push((
        mutex(&office),
        ask(move || {
            let election = election.clone();
            async move { election.campaign("me").await }
        }),
    ));
    let keys = ["set-a", "set-b", "set-c"].map(key);
    let set = tenure.lock_set(keys.iter().map(|key| tenure.mutex(key).ttl(LONG)).collect::<Vec<_>>());
    lanes.push((
        mutex(&keys[1]),
        ask(move || {
            let set = set.clone();
            async move { set.acquire().await }
        }),
    ));
    if promises.notes {
        let job = key("job");
        // A run that is dropped has failed, so that the next one begins.
        let once = tenure.once(&job).tick("1").retry_failed(true).ttl(LONG);
        lanes.push((
            mutex(&job),
            ask(move || {
                let once = once.clone();
                async move { once.begin().await.map(|begun| matches!(begun, Begun::Now(_)).then_some(begun)) }
            }),
        ));
    }
    if promises.shared {
        let read = key("read");
        lanes.push((mutex(&read), ask_for(tenure.rw_lock(&read).read())));
    }
    if promises.permits {
        let permits = key("permits");
        let ask = ask_for(tenure.semaphore(&permits, 3).permits(2));
        lanes.push((Box::new(move |tenure| tenure.semaphore(&permits, 3).permits(2)), ask));
    }
    lanes
}
