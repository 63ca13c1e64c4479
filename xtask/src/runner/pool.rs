//! The one limit on concurrency: each job takes a share of the machine, and the running jobs' shares never exceed it.
//!
//! Only the calling thread counts the free slots. Each job has a thread, which returns its slots through a channel.

use std::cmp::Reverse;
use std::sync::mpsc;

/// The slots of the machine. The shares are sized for two cores.
const SLOTS: u32 = 24;

/// How much of the machine a job needs to keep its time bounds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Share {
    /// Not even a job in the background may run meanwhile.
    Alone,
    Whole,
    /// Leaves room only for tests that mostly wait.
    ThreeQuarters,
    Half,
    Third,
    Quarter,
    /// For a test that mostly waits.
    Eighth,
    /// The job has no time bounds, and uses only the processor time that the others leave. Such jobs run one at a time,
    /// because Cargo locks its target folder.
    Background,
}

impl Share {
    fn slots(self) -> u32 {
        match self {
            Share::Alone | Share::Whole => SLOTS,
            Share::ThreeQuarters => SLOTS * 3 / 4,
            Share::Half => SLOTS / 2,
            Share::Third => SLOTS / 3,
            Share::Quarter => SLOTS / 4,
            Share::Eighth => SLOTS / 8,
            Share::Background => 0,
        }
    }

    pub(super) fn fraction(self) -> f64 {
        f64::from(self.slots()) / f64::from(SLOTS)
    }
}

/// Runs the jobs, and returns their results in any order.
///
/// The largest shares start first, so that short and small jobs fill the gaps and the end. Jobs with equal shares start
/// in the given order.
pub(super) fn run<J: Sync, R: Send>(
    jobs: &[J],
    share: impl Fn(&J) -> Share,
    work: impl Fn(&J) -> R + Sync,
) -> Vec<R> {
    let (background, mut waiting): (Vec<_>, Vec<_>) =
        jobs.iter().partition(|job| share(job) == Share::Background);
    waiting.sort_by_key(|job| Reverse(share(job).slots()));
    let work = &work;
    let (sender, freed) = mpsc::channel();
    std::thread::scope(|scope| {
        let background = scope.spawn(|| background.into_iter().map(work).collect::<Vec<R>>());
        let mut threads = Vec::new();
        let mut free = SLOTS;
        while !waiting.is_empty() {
            let Some(next) = waiting.iter().position(|job| share(job).slots() <= free) else {
                free += freed.recv().expect("this thread has a sender");
                continue;
            };
            let job = waiting.remove(next);
            let taken = TakenSlots { count: share(job).slots(), owner: sender.clone() };
            free -= taken.count;
            threads.push(scope.spawn(move || {
                let _taken = taken;
                work(job)
            }));
        }
        let results = threads.into_iter().map(|thread| thread.join().expect("a job does not panic"));
        results.chain(background.join().expect("a job does not panic")).collect()
    })
}

/// Returns the slots even after a panic, which would otherwise leave the pool waiting forever.
struct TakenSlots {
    count: u32,
    owner: mpsc::Sender<u32>,
}

impl Drop for TakenSlots {
    fn drop(&mut self) {
        let _ = self.owner.send(self.count);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::sync::{Barrier, Mutex};
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_running_jobs_never_exceed_the_machine() {
        let jobs = [Share::Eighth, Share::Half, Share::Whole, Share::Third, Share::ThreeQuarters].repeat(6);
        let taken = AtomicU32::new(0);
        let peaks = run(&jobs, Share::clone, |share| {
            let peak = taken.fetch_add(share.slots(), Ordering::SeqCst) + share.slots();
            std::thread::sleep(Duration::from_millis(5));
            taken.fetch_sub(share.slots(), Ordering::SeqCst);
            peak
        });
        assert_eq!((peaks.len(), peaks.iter().max()), (jobs.len(), Some(&SLOTS)));
    }

    #[test]
    fn small_jobs_and_the_background_run_alongside_a_large_job() {
        let jobs = [Share::Eighth, Share::Background, Share::Eighth, Share::ThreeQuarters];
        let all_run = Barrier::new(jobs.len());
        run(&jobs, Share::clone, |_| all_run.wait().is_leader());
    }

    #[test]
    fn the_largest_shares_start_first_and_equal_ones_keep_their_order() {
        let jobs = [(Share::ThreeQuarters, 'c'), (Share::Whole, 'a'), (Share::Whole, 'b')];
        let order = Mutex::new(String::new());
        run(&jobs, |(share, _)| *share, |(_, name)| order.lock().unwrap().push(*name));
        assert_eq!(*order.lock().unwrap(), "abc");
    }
}
