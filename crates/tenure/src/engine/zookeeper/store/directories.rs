//! Creates lock directories on demand.
//!
//! Directories are container nodes, which the server deletes some time after they become empty. Other clients create
//! them too. The client's cache of existing directories is therefore only a guess, which each rejection corrects.

use std::collections::HashSet;
use std::sync::MutexGuard;

use futures_util::future::join_all;

use super::Store;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Owner;
use crate::contract::StoreEvent;
use crate::engine::zookeeper::client::failure::Failure;
use crate::engine::zookeeper::client::proto::{CreateMode, Write, code};
use crate::engine::zookeeper::names::ancestors;
use crate::engine::zookeeper::sessions::{Dispatch, Outcome, Session, Step, StepResult};

/// The cache is cleared when it reaches this many paths.
const MAX_KNOWN_DIRECTORIES: usize = 10_000;
/// How often a step is attempted while its directory keeps appearing and disappearing.
const MAX_ATTEMPTS: usize = 50;

impl Store {
    /// Executes a step in a directory and creates the directory if it is missing, in one round trip if possible.
    pub(super) async fn execute_in_directory(
        &self,
        session: &Session,
        directory: &str,
        owner: Owner,
        step: Step,
    ) -> Outcome<StepResult> {
        let create = |path: &str| Write::Create(path.to_owned(), Vec::new(), CreateMode::Container);
        for attempt in 0..MAX_ATTEMPTS {
            if attempt > 0 {
                self.nodes.events.send(StoreEvent::StepAnswered(owner));
            }
            let unknown = self.unknown_directories(directory);
            let creates_directory = !unknown.is_empty();
            let unknown_ancestors = &unknown[..unknown.len().saturating_sub(1)];
            if unknown_ancestors.len() > 1 {
                let attempt = self.create_ancestors(session, unknown_ancestors);
                self.creating_ancestors.run(attempt).await.map_err(Failure::Broken)?;
                continue;
            }
            let mut step = step.clone();
            if creates_directory {
                step.writes.insert(0, create(directory));
            }
            // The parent gets its own transaction, because it may exist already. That rejection is harmless.
            let create_parent =
                unknown_ancestors.iter().map(|path| session.write(Dispatch::Alone, vec![create(path)]));
            let (_, outcome) = tokio::join!(biased; join_all(create_parent), session.execute(step));
            match outcome {
                Err(Failure::Rejected { index: 0, code: code::NODE_EXISTS }) if creates_directory => {
                    self.remember_directory(directory);
                }
                // The user may lack the permission to create a directory that exists already.
                Err(failure @ Failure::Rejected { index: 0, code: code::NO_AUTH }) if creates_directory => {
                    let exists = session.exists(directory).await;
                    if !exists.map_err(|failure| Failure::Broken(Error::from(failure).surely()))? {
                        return Err(failure);
                    }
                    self.remember_directory(directory);
                }
                // The server has deleted a directory that was empty.
                Err(failure) if failure.is(code::NO_NODE) => self.lock_known_directories().clear(),
                Err(failure) => return Err(failure),
                Ok(mut result) => {
                    if creates_directory {
                        result.writes.remove(0);
                        self.remember_directory(directory);
                    }
                    return Ok(result);
                }
            }
        }
        let what = "the lock's directory keeps being deleted as soon as it is created";
        Err(Failure::Broken(Error::new(ErrorKind::Unavailable, what)))
    }

    /// Those of `directory` and its ancestors that are not known to exist, from the top down.
    fn unknown_directories<'a>(&self, directory: &'a str) -> Vec<&'a str> {
        let known = self.lock_known_directories();
        ancestors(directory).filter(|path| !known.contains(*path)).collect()
    }

    /// Creates `paths`, a chain of directories from the top down, unless another request has just done so.
    async fn create_ancestors(&self, session: &Session, paths: &[&str]) -> Result<()> {
        let Some(deepest) = paths.last() else { return Ok(()) };
        if self.unknown_directories(deepest).is_empty() {
            return Ok(());
        }
        session.create_with_ancestors(deepest, CreateMode::Container, &[]).await?;
        paths.iter().for_each(|path| self.remember_directory(path));
        Ok(())
    }

    /// Records that a directory and its ancestors exist.
    fn remember_directory(&self, directory: &str) {
        let mut known = self.lock_known_directories();
        if known.len() >= MAX_KNOWN_DIRECTORIES {
            known.clear();
        }
        known.extend(ancestors(directory).map(str::to_owned));
    }

    fn lock_known_directories(&self) -> MutexGuard<'_, HashSet<String>> {
        self.known_directories.lock()
    }
}
