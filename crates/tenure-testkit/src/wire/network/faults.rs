//! Injects the faults of a run.
//!
//! Messages set faults off, so faults fall where a protocol is in the middle of something. No fault depends on what a
//! message contains.

use std::time::Duration;

use rand::RngExt;
use tenure_lab::judge::What;
use tenure_lab::server::Data;
use tokio::time::{Instant, sleep};

use super::{Network, Payload};
use crate::wire::Deployment;
use crate::wire::ledger::Cause;
use crate::wire::plan::{Fault, pick};
use crate::wire::store::{Change, Direction, Route};

/// After its clock has jumped, a client's timers are late by up to this much.
const TIMER_LAG: Duration = Duration::from_secs(1);

impl Network {
    /// Decides whether the message that is being sent sets off a fault, and injects it.
    pub(super) fn perhaps_inject_fault(&mut self, route: Route, direction: Direction) {
        let now = Instant::now();
        let client = &self.clients[route.client as usize];
        let is_held = now < client.partitioned_until.max(client.clogged_until)
            || client.clock.paused_until().is_some()
            || now + self.plan.latency < self.connections[route.connection].link(direction).last_arrival;
        let is_in_burst = now < client.burst_until;
        let rate = if is_in_burst { self.plan.burst_rate } else { self.plan.fault_rate };
        // Faults on top of a delay would mostly end in timeouts, which are all alike.
        if !self.is_stormy || is_held || self.plan.faults.is_empty() || !self.random.random_bool(rate) {
            return;
        }
        if !is_in_burst {
            self.clients[route.client as usize].burst_until =
                now + self.plan.fault_length(&mut self.random) * 2;
        }
        let fault = pick(&mut self.random, &self.plan.faults);
        let length = self.plan.fault_length(&mut self.random);
        self.faults += 1;
        self.log(|_| {
            let Route { connection, client, server } = route;
            format!("c{client}-s{server}#{connection} FAULT {fault:?} {direction:?} for {length:?}")
        });
        self.inject(fault, route, direction, length);
    }

    fn inject(&mut self, fault: Fault, route: Route, direction: Direction, length: Duration) {
        let ends = Instant::now() + length;
        let server = route.server;
        let is_cluster = self.plan.deployment == Deployment::Cluster;
        match fault {
            Fault::Stall => self.connections[route.connection].link(direction).last_arrival = ends,
            Fault::Clog => self.clog(route, direction, length),
            Fault::Partition => self.clients[route.client as usize].partitioned_until = ends,
            Fault::Reset => self.reset(route, length),
            Fault::LateRequest => self.strand_requests(route, ends),
            Fault::SlowReplies => self.slow_down_replies(route, length),
            Fault::Pause => self.pause(route.client, length),
            Fault::FlushScripts => self.change_server(server, None, Change::FlushScripts, Duration::ZERO),
            Fault::Restart => self.restart(server, Data::Kept, length),
            Fault::EmptyRestart => self.restart(server, Data::Dropped, length),
            Fault::RoleChange if is_cluster => {
                // A failover is most interesting while a message is on its way.
                if self.random.random_bool(0.75) {
                    self.connections[route.connection].link(direction).last_arrival = ends;
                }
                self.change_server(server, None, Change::FailOver, Duration::ZERO);
            }
            Fault::RoleChange => self.change_server(server, Some(Change::Demote), Change::Promote, length),
            Fault::LossyFailover => {
                self.change_server(server, Some(Change::StopReplication), Change::FailOver, length);
            }
            Fault::Migration => {
                self.change_server(server, Some(Change::BeginMigration), Change::EndMigration, length);
            }
        }
    }

    /// Slows the replies down for longer than a timeout, so that a login spans several requests.
    fn slow_down_replies(&mut self, route: Route, length: Duration) {
        let timeout = self.plan.timeout();
        let client = &mut self.clients[route.client as usize];
        client.slow_until = Instant::now() + timeout * 3;
        client.reply_delay = timeout.mul_f64(pick(&mut self.random, &[0.2, 0.35, 0.75]));
        if self.random.random_bool(0.5) {
            self.reset(route, length);
        }
    }

    fn clog(&mut self, route: Route, first: Direction, mut length: Duration) {
        if self.random.random_bool(0.5) {
            length += self.plan.fault_length(&mut self.random);
        }
        let now = Instant::now();
        self.clients[route.client as usize].clogged_until = now + length;
        for connection in &mut self.connections {
            if connection.route.client != route.client || !connection.to_client.is_open {
                continue;
            }
            for direction in [Direction::ToServer, Direction::ToClient] {
                let is_first = connection.route.connection == route.connection && direction == first;
                let latest_start = if is_first { 0.0 } else { pick(&mut self.random, &[0.0, 0.5, 1.0, 1.0]) };
                let starts = now + length.mul_f64(latest_start * self.random.random_range(0.0..1.0));
                let ends = now + length.mul_f64(self.random.random_range(1.0..1.25));
                connection.link(direction).clogged = starts..ends;
            }
        }
    }

    /// Resets a connection. The server may notice that only after `delay`, and counts the client as a subscriber until
    /// then.
    fn reset(&mut self, route: Route, delay: Duration) {
        let now = Instant::now();
        let noticed = if self.random.random_bool(0.3) { now + delay } else { now };
        let connection = &mut self.connections[route.connection];
        connection.to_client.push(now, Payload::Close);
        connection.to_server.push(noticed, Payload::Close);
    }

    /// Resets a connection at the client only. What the client has written by then arrives at `arrives`.
    fn strand_requests(&mut self, route: Route, arrives: Instant) {
        let connection = &mut self.connections[route.connection];
        connection.to_client.push(Instant::now(), Payload::Close);
        connection.to_server.last_arrival = connection.to_server.last_arrival.max(arrives);
    }

    fn pause(&mut self, number: u32, length: Duration) {
        let now = Instant::now();
        let client = &mut self.clients[number as usize];
        if now <= client.recovering_until {
            return;
        }
        client.recovering_until = now + length + TIMER_LAG;
        client.clock.pause_until(now + length);
        self.recorder.record_plain(number, What::StandsStill);
        self.after(length + TIMER_LAG, move |network| network.recorder.record_plain(number, What::GoesOn));
    }

    /// Runs `action` after a delay. Even without one, the step that is in progress ends first.
    fn after(&self, delay: Duration, action: impl FnOnce(&mut Network) + Send + 'static) {
        let network = self.this.clone();
        tokio::spawn(async move {
            sleep(delay).await;
            if let Some(network) = network.upgrade() {
                action(&mut network.lock());
            }
        });
    }

    /// Reserves a server for one fault. The nodes of a cluster share their slots, so they are reserved together.
    fn begin_change(&mut self, server: usize) -> bool {
        let is_cluster = self.plan.deployment == Deployment::Cluster;
        if self.is_changing[server] || is_cluster && self.is_changing.contains(&true) {
            return false;
        }
        self.is_changing[server] = true;
        true
    }

    /// Ends the reservation after a while, so that clients can reach the server between two faults.
    fn end_change(&mut self, server: usize) {
        let rest = self.plan.fault_length(&mut self.random);
        self.after(rest, move |network| network.is_changing[server] = false);
    }

    /// Applies `first` now, and `last` after `length`.
    fn change_server(&mut self, server: usize, first: Option<Change>, last: Change, length: Duration) {
        if !self.begin_change(server) {
            return;
        }
        let cause = if first == Some(Change::StopReplication) { Cause::DataLoss } else { Cause::Ordinary };
        self.after(Duration::ZERO, move |network| {
            if let Some(first) = first {
                network.apply(server, first, Cause::Ordinary);
            }
            network.after(length, move |network| {
                network.apply(server, last, cause);
                network.end_change(server);
            });
        });
    }

    fn restart(&mut self, server: usize, data: Data, downtime: Duration) {
        if !self.begin_change(server) {
            return;
        }
        self.after(Duration::ZERO, move |network| {
            // After a crash of the machine, a client learns of the restart only when it sends something.
            let is_silent = network.random.random_bool(0.5);
            let routes: Vec<Route> = network.connections.iter().map(|connection| connection.route).collect();
            for route in routes.into_iter().filter(|route| route.server == server) {
                network.close_at_server(route);
                if !is_silent {
                    network.send(route, Direction::ToClient, Payload::Close);
                }
            }
            let cause = if data == Data::Dropped { Cause::DataLoss } else { Cause::Ordinary };
            network.apply(server, Change::Restart(data), cause);
            network.is_down[server] = true;
            let downtime = pick(&mut network.random, &[Duration::from_millis(2), downtime]);
            network.after(downtime, move |network| {
                network.is_down[server] = false;
                network.end_change(server);
            });
        });
    }

    fn apply(&mut self, server: usize, change: Change, cause: Cause) {
        self.log(|_| format!("s{server} CHANGE {change:?}"));
        let now = self.recorder.now();
        if !matches!(change, Change::FlushScripts | Change::StopReplication | Change::BeginMigration) {
            self.ledger.server_changes.push(now);
        }
        if cause == Cause::DataLoss {
            self.ledger.data_losses.push(now);
        }
        let slot_returns = self.store.lock().slot_returns();
        self.step(cause, |store| store.change(server, change));
        if self.store.lock().slot_returns() > slot_returns {
            self.ledger.slot_returns.push(now);
        }
    }
}
