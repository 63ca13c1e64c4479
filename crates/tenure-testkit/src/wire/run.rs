//! The phases of one run: the clients connect, work while faults are injected, finish without faults, and close.

use std::sync::Arc;
use std::time::Duration;

use tenure::engine::Engine;
use tenure::engine::redis::redlock::Redlock;
use tenure::internals::open_engine;
use tenure::internals::simulated_network::simulate_network;
use tenure::internals::unpoisoned::Mutex;
use tenure::{Background, Result};
use tenure_lab::broken::Side;
use tenure_lab::judge::{History, What};
use tenure_lab::sim::workload::{Times, close_after, force_releases, work};
use tenure_lab::sim::{NOBODY, SimClock, World, on_a_paused_clock};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::checks::Evidence;
use super::network::{Network, TraceLine};
use super::pause::ClientClock;
use super::plan::Plan;
use super::store::{Role, Store, host};
use super::{Deployment, Report, rate_limits, replay_command};

/// How long tasks work after the effects of all faults have ended, in the runs that check progress.
const CALM: Duration = Duration::from_secs(2);
/// How far each reading advances the clock of a SQL client.
const SQL_CLOCK_STEP: Duration = Duration::from_micros(5);

/// Whether a run keeps a trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tracing {
    Off,
    On,
}

/// Restores the thread's sockets when a run ends, and names the run if it panics.
struct Running<'a>(&'a Plan);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        simulate_network(None);
        if std::thread::panicking() {
            eprintln!("a simulation panicked; replay: {}", replay_command(self.0.deployment, self.0.seed));
        }
    }
}

/// Executes a run, and checks it.
pub(super) fn run(plan: &Plan, store: &Arc<Mutex<dyn Store>>, tracing: Tracing) -> Report {
    let _running = Running(plan);
    on_a_paused_clock(async {
        let clock = SimClock::new(1000);
        let mut world =
            World::new(plan.seed, plan.setup.clone(), plan.broken, clock.clone(), plan.prefix.to_owned());
        world.mix = plan.mix.clone();
        world.recorder.log_renewals();
        world.recorder.report_permanent_errors();
        store.lock().reset(plan, &world.all_keys()).expect("the servers can be reset");

        let step = if plan.deployment == Deployment::Postgres { SQL_CLOCK_STEP } else { Duration::ZERO };
        let clients = plan.setup.clients + u32::from(plan.has_operator);
        let clocks: Vec<_> = (0..clients).map(|_| ClientClock::new(clock.clone(), step)).collect();
        let network = Network::new(plan, store.clone(), world.recorder.clone(), &clocks, tracing);
        let dialed = network.clone();
        simulate_network(Some(Box::new(move |host| dialed.lock().dial(host))));
        for (client, clock) in (0..).zip(&clocks) {
            let background = Background::on_this_runtime_with(world.next_seed(), clock.clone());
            let engine = connect(plan, client, &background).await;
            let engine =
                engine.unwrap_or_else(|error| panic!("{error}; the servers: {:?}", network.lock().failure));
            let engine = world.broken_on(Side::Store, engine);
            world.add(engine, background, Vec::new());
        }

        let world = Arc::new(world);
        if plan.has_rate_limit {
            return share_a_rate_limit(plan, &world, &network, &clocks).await;
        }
        work_through_faults(plan, &world, &network, &clocks).await;
        finish(plan, &world, &network).await;
        report(plan, &world, &mut network.lock(), tracing)
    })
}

async fn connect(plan: &Plan, client: u32, background: &Background) -> Result<Arc<dyn Engine>> {
    let hosts: Vec<_> = (0..plan.deployment.servers()).map(|server| host(client, server)).collect();
    let hosts = hosts.join(",");
    let timeout = format!("timeout={}ms", plan.timeout().as_millis());
    match plan.deployment {
        Deployment::Redis => {
            open_engine(&format!("redis://{hosts}?restart_wait=0&{timeout}"), background).await
        }
        Deployment::Cluster => {
            open_engine(&format!("redis+cluster://{hosts}?restart_wait=0&{timeout}"), background).await
        }
        Deployment::Redlock => {
            let options = Redlock::options(&format!("redlock://{hosts}?{timeout}"))?;
            let redlock = options.longest_term(plan.setup.longest_term())?.connect(background).await?;
            if client == 0 {
                // This fails if a short quarantine is already ending. The run then begins with the rest of it.
                let _ = redlock.declare_new().await;
            }
            Ok(Arc::new(redlock))
        }
        Deployment::Postgres => {
            let connections = if plan.has_one_connection { "&connections=1" } else { "" };
            // With a password in the URL, the client does not look for one in the user's files.
            let url = format!("postgres://wire:unused@{hosts}/wire?sslmode=disable&{timeout}{connections}");
            open_engine(&url, background).await
        }
    }
}

async fn work_through_faults(
    plan: &Plan,
    world: &Arc<World>,
    network: &Mutex<Network>,
    clocks: &[Arc<ClientClock>],
) {
    let times = if plan.has_calm {
        Times::starting_now(plan.setup.storm, plan.settling(), CALM)
    } else {
        Times::starting_now(plan.setup.storm, Duration::ZERO, Duration::ZERO)
    };
    let mut tasks = Vec::new();
    for client in 0..plan.setup.clients {
        for task in 0..plan.setup.tasks {
            tasks.push(spawn(clocks, client, work(world.clone(), client, task, times)));
        }
    }
    if plan.has_operator {
        let operator = plan.setup.clients;
        tasks.push(spawn(clocks, operator, force_releases(world.clone(), operator, times)));
    }
    if let Some(delay) = plan.close_after {
        tasks.push(spawn(clocks, 0, close_after(world.clone(), 0, delay)));
    }
    network.lock().is_stormy = true;
    sleep_until(times.storm_ends).await;
    network.lock().is_stormy = false;
    if plan.has_calm {
        sleep_until(times.calm_begins).await;
        world.recorder.record_plain(NOBODY, What::Calm);
    }
    let deadline = times.ends + plan.mix.settling_pause + plan.expectations().patience;
    for mut task in tasks {
        // A task that does not end in time leaves an attempt without an end, which the history checker finds.
        match timeout_at(deadline.max(Instant::now()), &mut task).await {
            Ok(Err(failed)) if failed.is_panic() => std::panic::resume_unwind(failed.into_panic()),
            Ok(_) => {}
            Err(_) => task.abort(),
        }
    }
}

async fn share_a_rate_limit(
    plan: &Plan,
    world: &Arc<World>,
    network: &Mutex<Network>,
    clocks: &[Arc<ClientClock>],
) -> Report {
    let ends = Instant::now() + plan.setup.storm;
    let mut tasks = Vec::new();
    for client in 0..plan.setup.clients {
        for _ in 0..plan.setup.tasks {
            tasks.push(spawn(
                clocks,
                client,
                rate_limits::work(world.clone(), client, world.next_seed(), ends),
            ));
        }
    }
    network.lock().is_stormy = true;
    sleep_until(ends).await;
    network.lock().is_stormy = false;
    let mut grants = Vec::new();
    for task in tasks {
        let ended = timeout_at(ends + plan.expectations().patience, task).await;
        grants.extend(ended.expect("every call ends").expect("no task panics"));
    }
    finish(plan, world, network).await;
    let findings = rate_limits::check(&mut grants);
    Report { findings, leases: grants.len(), ..report(plan, world, &mut network.lock(), Tracing::Off) }
}

fn spawn<T: Send + 'static>(
    clocks: &[Arc<ClientClock>],
    client: u32,
    task: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    tokio::spawn(clocks[client as usize].clone().unless_paused(Box::pin(task)))
}

/// Records what is left in the store while the clients are idle, and closes them.
async fn finish(plan: &Plan, world: &World, network: &Mutex<Network>) {
    sleep(plan.settling()).await;
    let roles: Vec<Role> =
        network.lock().ledger.current(world.recorder.now()).map(|span| span.id.role).collect();
    let holders = roles.iter().filter(|role| **role == Role::Holder).count();
    world.recorder.record_plain(NOBODY, What::End { holders, waiters: roles.len() - holders, listeners: 0 });
    for client in &world.clients {
        // An open client would outlive its run, because its parts refer to each other.
        let _ = client.tenure.clone().close().await;
    }
}

fn report(plan: &Plan, world: &World, network: &mut Network, tracing: Tracing) -> Report {
    if let Some(error) = &network.failure {
        panic!("a server failed: {error}");
    }
    let history = world.recorder.history();
    let lease_ends = world.lease_ends.lock();
    let evidence = Evidence::new(plan, &history, &network.ledger, &lease_ends, world);
    let lines = std::mem::take(&mut network.trace);
    Report {
        deployment: plan.deployment,
        seed: plan.seed,
        findings: evidence.findings(),
        requests: network.requests,
        faults: network.faults,
        leases: evidence.lease_count(),
        interrupted_waiters: evidence.interrupted_waiter_count(),
        discards: world.recorder.discard_count(),
        local_paths: tenure_lab::sim::hot_key::local_paths(&history),
        trace: if tracing == Tracing::On { merge(plan, &history, lines) } else { Vec::new() },
    }
}

/// Puts the history's events and the network's lines into one order.
fn merge(plan: &Plan, history: &History, lines: Vec<TraceLine>) -> Vec<String> {
    let mut trace = vec![format!("{plan:?}")];
    let mut lines = lines.into_iter().peekable();
    for (position, event) in history.events().iter().enumerate() {
        while let Some(line) = lines.next_if(|line| line.position <= position) {
            trace.push(line.text);
        }
        if !matches!(event.what, What::Seen { .. }) {
            trace.push(event.to_string());
        }
    }
    trace.extend(lines.map(|line| line.text));
    trace
}
