//! Deletes the expired run records that the server does not delete by itself: those of runs that never recorded their
//! end, were withdrawn or were forgotten.

use futures_util::future::join_all;

use super::Redis;
use super::connection::Request;
use super::lock::scripts::PRUNE;
use super::lock::{names, replies, requests};
use super::resp::Encoder;
use crate::base::error::{ErrorKind, Result};
use crate::base::key::Key;
use crate::contract::{Cursor, Page, PrunePage};

impl Redis {
    /// Scans one page of names, and returns the keys that have a run record.
    pub(super) async fn keys_with_records(&self, after: Option<Cursor>) -> Result<Page> {
        let prefix = &self.options.prefix;
        let after = after.as_ref().map(|cursor| &*cursor.0);
        let reply = self.commands.request(requests::scan(after, prefix, names::AUXILIARY_PREFIX)?).await?;
        let (found, next) = replies::parse_scan(&reply)?;
        let keys = found.into_iter().filter_map(|name| names::key_of_record(name, prefix)).collect();
        Ok(Page { keys, next })
    }

    /// Deletes the run record of a key if it has expired, and returns the number of deleted records.
    pub(super) async fn delete_expired_record(&self, key: &Key) -> Result<u64> {
        let names = self.names(key)?;
        let mut call = Encoder::default();
        PRUNE.call(&mut call, 2, 0).parts(&names.lock()).parts(&names.note());
        let reply = self.commands.request(Request::script(&PRUNE, call)).await?;
        reply.count().ok_or_else(|| reply.error())
    }
}

/// Awaits the deletions of one page.
pub(super) async fn collect(
    deletions: Vec<impl Future<Output = Result<u64>>>,
    next: Option<Cursor>,
) -> Result<PrunePage> {
    let mut records = 0;
    for deleted in join_all(deletions).await {
        match deleted {
            Ok(count) => records += count,
            // The scan also finds the records of keys that this user may not access.
            Err(error) if error.kind() == ErrorKind::Denied => {}
            Err(error) => return Err(error),
        }
    }
    Ok(PrunePage { keys: 0, records, next })
}
