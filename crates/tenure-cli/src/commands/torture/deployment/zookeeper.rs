//! ZooKeeper, alone or as an ensemble, and the operations of an ensemble.

use std::io;
use std::time::Duration;

use tenure_lab::server::{Data, OperationError, ZookeeperEnsemble, ZookeeperServer};

use super::{Deployment, Server, erased, followers, pause, unsupported, url_of};
use crate::commands::torture::faults::Fault;
use crate::commands::torture::operator::Workload;

/// A follower's clients keep their sessions at the smaller delay, and lose them at the larger one.
const LAGS: [Duration; 2] = [Duration::from_millis(250), Duration::from_millis(1500)];

impl Deployment for ZookeeperServer {
    fn url(&self) -> String {
        format!("zk://{}", self.address())
    }

    fn servers(&self) -> Vec<&dyn Server> {
        vec![self]
    }

    fn perform(&self, operation: Fault, _: &Workload) -> Result<(), OperationError> {
        Err(unsupported(operation).into())
    }
}

impl Deployment for ZookeeperEnsemble {
    fn url(&self) -> String {
        url_of("zk", self.members())
    }

    fn servers(&self) -> Vec<&dyn Server> {
        erased(self.members())
    }

    fn perform(&self, operation: Fault, workload: &Workload) -> Result<(), OperationError> {
        let members = self.members();
        let leader = self.leader()?;
        let mut followers = followers(members.len(), leader);
        Ok(match operation {
            // ZooKeeper has no command that transfers the leadership.
            Fault::LeaderChange => restart(self, leader, workload),
            Fault::PausedNode => followers.try_for_each(|member| pause(&members[member], workload)),
            Fault::LaggingFollower => {
                followers.for_each(|member| lag(self, member, workload));
                Ok(())
            }
            Fault::RollingRestart => {
                (0..members.len()).try_for_each(|member| restart(self, member, workload))
            }
            other => Err(unsupported(other)),
        }?)
    }
}

fn lag(ensemble: &ZookeeperEnsemble, member: usize, workload: &Workload) {
    for delay in LAGS {
        ensemble.delay_member(member, delay);
        workload.run_for_ttls(1.5);
    }
    ensemble.delay_member(member, Duration::ZERO);
}

/// Restarts a server. It stays down until the others have a leader, so a leader cannot succeed itself.
fn restart(ensemble: &ZookeeperEnsemble, member: usize, workload: &Workload) -> io::Result<()> {
    let server = &ensemble.members()[member];
    server.shut_down()?;
    ensemble.leader()?;
    server.restart(Data::Kept)?;
    workload.run_for_ttls(0.5);
    Ok(())
}
