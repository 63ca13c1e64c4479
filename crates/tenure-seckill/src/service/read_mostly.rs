//! A lock for what every rejection reads. Readers on different threads lock different shards, and a writer locks all.

use crossbeam_utils::sync::{ShardedLock, ShardedLockReadGuard, ShardedLockWriteGuard};
use tenure::internals::unpoisoned::ignore_poison;

#[derive(Default)]
pub(super) struct ReadMostly<T>(ShardedLock<T>);

impl<T> ReadMostly<T> {
    pub(super) fn read(&self) -> ShardedLockReadGuard<'_, T> {
        ignore_poison(self.0.read())
    }

    pub(super) fn write(&self) -> ShardedLockWriteGuard<'_, T> {
        ignore_poison(self.0.write())
    }
}
