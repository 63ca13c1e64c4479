//! An etcd cluster, and its operations.

use std::io;
use std::time::Duration;

use tenure_lab::server::{Data, EtcdCluster, EtcdOptions, OperationError};

use super::{Deployment, Server, erased, followers, pause, unsupported, url_of};
use crate::commands::torture::faults::Fault;
use crate::commands::torture::local::Plan;
use crate::commands::torture::operator::Workload;

/// Small enough to fill quickly, and large enough for the revisions between two compactions.
const QUOTA: &str = "--quota-backend-bytes=6000000";
/// The lag grows in steps, because a follower that hears nothing for the election timeout calls an election.
const LAG_STEP: Duration = Duration::from_millis(100);
const LAG_STEPS: u32 = 10;

pub(in crate::commands::torture) fn start(size: usize, plan: &Plan) -> io::Result<EtcdCluster> {
    let mut options = EtcdOptions::default();
    if plan.operations.contains(&Fault::Quota) {
        options.extra.push(QUOTA.to_owned());
    }
    EtcdCluster::start(size, &options)
}

impl Deployment for EtcdCluster {
    fn url(&self) -> String {
        // The cluster is a temporary one, and a run must be able to show the faults of any installed version.
        format!("{}?accept=lease-revocation", url_of("etcd", self.members()))
    }

    fn servers(&self) -> Vec<&dyn Server> {
        erased(self.members())
    }

    fn perform(&self, operation: Fault, workload: &Workload) -> Result<(), OperationError> {
        // This takes the place of automatic compaction, so that the workload alone never reaches the quota.
        self.compact()?;
        let mut followers = followers(self.members().len(), self.leader()?);
        Ok(match operation {
            Fault::LeaderChange => followers.try_for_each(|member| lead(self, member, workload)),
            Fault::PausedNode => followers.try_for_each(|member| pause(&self.members()[member], workload)),
            Fault::LaggingFollower => followers.try_for_each(|member| lag(self, member, workload)),
            Fault::RollingRestart => restart_in_turn(self, workload),
            Fault::Quota => reach_quota(self, workload),
            other => Err(unsupported(other)),
        }?)
    }
}

fn lead(cluster: &EtcdCluster, member: usize, workload: &Workload) -> io::Result<()> {
    cluster.move_leader(member)?;
    workload.run_for_ttls(0.5);
    Ok(())
}

fn lag(cluster: &EtcdCluster, member: usize, workload: &Workload) -> io::Result<()> {
    for step in 1..=LAG_STEPS {
        cluster.delay_member(member, LAG_STEP * step)?;
        workload.run_for(LAG_STEP);
    }
    workload.run_for_ttls(1.5);
    cluster.delay_member(member, Duration::ZERO)
}

fn restart_in_turn(cluster: &EtcdCluster, workload: &Workload) -> io::Result<()> {
    for member in cluster.members() {
        member.stop();
        workload.run_for_ttls(0.25);
        member.restart(Data::Kept)?;
        workload.run_for_ttls(0.5);
    }
    Ok(())
}

fn reach_quota(cluster: &EtcdCluster, workload: &Workload) -> io::Result<()> {
    cluster.exhaust_quota()?;
    workload.run_for_ttls(1.5);
    cluster.reclaim_space()
}
