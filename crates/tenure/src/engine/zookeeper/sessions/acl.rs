//! Copies the ACL of the URL's path for the nodes that the client creates.
//!
//! ZooKeeper has no inheritance, so an open node below a protected path would let anybody delete a lock. Only acquires
//! and the creation of the home node wait for the copy. Moves and run records follow an acquire, and use the latest
//! copy, so no failure here can affect a holder.

use std::time::Duration;

use futures_util::future::join_all;

use super::{Dispatch, Session, Sessions};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::time::Moment;
use crate::engine::zookeeper::client::AclEntry;
use crate::engine::zookeeper::client::failure::{Failure, TRY_AGAIN, malformed_reply};
use crate::engine::zookeeper::client::proto::{Read, ReadResult, Write, code};
use crate::engine::zookeeper::names::ancestors;

/// How long a copy is used. A running client follows a change of the path's ACL within this time.
const MAX_COPY_AGE: Duration = Duration::from_secs(60);

/// When the ACL was read.
#[derive(Clone, Copy)]
pub(super) struct AclReading {
    at: Moment,
    /// The number of connections until then. A later one may have a login that the copy does not allow.
    connections: u64,
}

impl Sessions {
    /// Fails unless the client has an ACL for new nodes. It changes nothing on the server, so it is cancel safe.
    pub(crate) async fn require_acl(&self, session: &Session) -> Result<()> {
        let now = AclReading {
            at: self.connector.background.now(),
            connections: self.connector.connection_count(),
        };
        let is_current = || {
            let last = *self.acl_reading.lock();
            last.is_some_and(|last| last.connections >= now.connections && now.at < last.at + MAX_COPY_AGE)
        };
        if self.connector.options.acl.is_some() || is_current() {
            return Ok(());
        }
        let attempt = async {
            if !is_current() {
                self.connector.acl.set(self.read_usable_acl(session).await?);
                *self.acl_reading.lock() = Some(now);
            }
            Ok(())
        };
        self.copying_acl.run(Box::pin(attempt)).await.map_err(Error::surely)
    }

    /// Reads the ACL of the URL's path. If the path does not exist yet, its deepest existing ancestor takes its place.
    async fn read_usable_acl(&self, session: &Session) -> Result<Vec<AclEntry>> {
        let paths: Vec<&str> =
            ["/"].into_iter().chain(ancestors(self.connector.options.names.root())).collect();
        let replies = join_all(paths.iter().map(|&path| session.read_one(Read::Acl(path.to_owned())))).await;
        let exists =
            |reply: &Result<_, Failure>| !reply.as_ref().is_err_and(|failure| failure.is(code::NO_NODE));
        let (path, reply) =
            paths.into_iter().zip(replies).rfind(|(_, reply)| exists(reply)).ok_or_else(malformed_reply)?;
        let acl = match reply {
            Ok(ReadResult::Acl(acl)) => acl,
            Ok(_) => return Err(malformed_reply()),
            Err(failure) if failure.is(code::NO_AUTH) => {
                return Err(cannot_copy(path, "this client may not read it"));
            }
            Err(failure) => return Err(failure.into()),
        };
        if acl.iter().any(AclEntry::is_masked) {
            return Err(cannot_copy(
                path,
                "the server masks its digests for a client without the permission a",
            ));
        }
        if !acl.iter().any(AclEntry::is_open) {
            self.try_acl(session, path, &acl).await?;
        }
        Ok(acl)
    }

    /// Fails unless this client may create, write, read and delete a node with the ACL of `path`. Only the server knows
    /// all identities of a client, so it decides, in a transaction whose last operation always rolls it back.
    async fn try_acl(&self, session: &Session, path: &str, acl: &[AclEntry]) -> Result<()> {
        let node = format!("{}/_tenure-{}", path.trim_end_matches('/'), self.connector.background.owner());
        let writes = vec![
            Write::CreateWithAcl(node.clone(), acl.to_vec()),
            Write::SetData(node.clone(), Vec::new()),
            Write::Check(node.clone()),
            Write::Delete(node.clone()),
            Write::Check(node),
        ];
        match session.write(Dispatch::Alone, writes).await {
            Err(Failure::Rejected { index: 0, code: code::NO_NODE }) => {
                let what = format!("{path} was deleted while its ACL was being copied");
                Err(Error::new(ErrorKind::Unavailable, what).advice(TRY_AGAIN).inconclusive())
            }
            Ok(_) | Err(Failure::Rejected { code: code::NO_NODE, .. }) => Ok(()),
            Err(Failure::Rejected { code: code::NO_AUTH | code::INVALID_ACL, .. }) => {
                Err(cannot_copy(path, "it would lock this client out of them"))
            }
            Err(failure) => Err(failure.into()),
        }
    }
}

fn cannot_copy(path: &str, reason: &str) -> Error {
    Error::new(ErrorKind::Denied, format!("new nodes cannot copy the ACL of {path}, because {reason}")).advice(
        "log in as a user who has the permissions cdrwa there (user:password@ before the host), or add acl=creator \
         (only this user) or acl=open (every client) to the URL",
    )
}
