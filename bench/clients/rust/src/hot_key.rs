//! The workloads in which the tasks of a few clients all want one key.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::task::JoinSet;

use crate::libraries::Library;
use crate::round::{Meter, Tally, unique_prefix};
use crate::{Request, Result, connect};

/// The Java program has the same values.
const CLIENTS: usize = 4;
pub(crate) const PERMITS: u32 = 16;

/// How the key is held.
#[derive(Clone, Copy)]
pub(crate) enum Mode {
    Mutex,
    /// One of `PERMITS` permits.
    Permit,
    Read,
}

/// What a task does while it holds the key.
#[derive(Clone, Copy)]
pub(crate) enum Work {
    None,
    /// Spins for 1 ms, because the timers of the languages differ too much for a sleep of this length.
    Spin,
    /// Sleeps for 10 ms. The holders outnumber the cores, so they cannot spin.
    Sleep,
}

impl Work {
    async fn run(self) {
        match self {
            Work::None => {}
            Work::Spin => {
                let began = Instant::now();
                while began.elapsed() < Duration::from_millis(1) {}
            }
            // Tokio rounds a sleep up to its next tick, which would add about a millisecond.
            Work::Sleep => {
                drop(tokio::task::spawn_blocking(|| std::thread::sleep(Duration::from_millis(10))).await)
            }
        }
    }
}

/// A library that has some of the modes, and lets a holder await.
pub(crate) trait HotKeyLibrary: Library {
    /// Waits for the key, awaits `work`, and releases the key.
    fn while_held(
        &self,
        key: &str,
        mode: Mode,
        work: impl Future<Output = ()> + Send,
    ) -> impl Future<Output = Result<()>> + Send;
}

/// Spreads the tasks over the clients, runs one round, and prints the reply.
pub(crate) async fn run<L: HotKeyLibrary>(clients: &mut Vec<L>, url: &str, request: &Request) -> Result<()> {
    let (mode, work) = match request.workload.as_str() {
        "hot-mutex" => (Mode::Mutex, Work::None),
        "hot-mutex-work" => (Mode::Mutex, Work::Spin),
        "hot-permits" => (Mode::Permit, Work::None),
        "hot-permits-work" => (Mode::Permit, Work::Sleep),
        "hot-read" => (Mode::Read, Work::None),
        "hot-read-work" => (Mode::Read, Work::Sleep),
        other => return Err(format!("{} has no workload {other}", request.library).into()),
    };
    connect(clients, url, CLIENTS, request.count.div_ceil(CLIENTS)).await?;
    let key: Arc<str> = unique_prefix().into();
    let meter = Meter::start();
    let end = Instant::now() + request.duration;
    let mut tasks = JoinSet::new();
    for number in (0..CLIENTS).cycle().take(request.count) {
        let client = clients[number].clone();
        let key = key.clone();
        tasks.spawn(async move { (number, run_task(client, &key, mode, work, end).await) });
    }
    let mut total = Tally::default();
    let mut shares = [0; CLIENTS];
    for (number, tally) in tasks.join_all().await {
        let tally = tally?;
        shares[number] += tally.cycles;
        total.add(tally);
    }
    meter.report_with_shares(total, request.duration, &shares);
    Ok(())
}

async fn run_task(
    client: impl HotKeyLibrary,
    key: &str,
    mode: Mode,
    work: Work,
    end: Instant,
) -> Result<Tally> {
    let mut tally = Tally::default();
    while tally.cycles == 0 || Instant::now() < end {
        let requested = Instant::now();
        let holding = async {
            let granted = Instant::now();
            tally.cycles += 1;
            tally.waits.push(granted - requested);
            work.run().await;
            // Counting grants would let a round exceed the limit that its work sets.
            tally.counted += usize::from(Instant::now() < end);
        };
        client.while_held(key, mode, holding).await?;
    }
    Ok(tally)
}
