//! The calls that need no lock: inspecting a key, reading the clock, listing and pruning.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;

use super::cells::KnownCell;
use super::client::{Call, Client, Lane};
use super::names::{cell_name, maps_to_itself};
use super::rules::Rules;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Key;
use crate::contract::{Cursor, Page, PrunePage, RecordPage, View, Wake, Woken};

/// How many cells of a page are read concurrently. It leaves most of the lane to the client's other calls.
const CONCURRENT_READS: usize = 16;
/// The delays before a request of a listing is repeated. Together they outlast the second for which stores throttle.
const RETRY_DELAYS: [Duration; 2] = [Duration::from_millis(200), Duration::from_secs(1)];

impl Client {
    pub(super) async fn inspect(&self, key: &Key) -> Result<View> {
        let cell = self.cell_of(key);
        self.read(&cell, Lane::Others).await?;
        let full_key = self.full_key(key);
        let knowledge = cell.knowledge();
        let rules = self.rules(&full_key, &knowledge)?;
        Ok(View {
            holders: rules.holders(),
            waiters: Vec::new(),
            record: rules.record(),
            physical: vec![self.store.locate(&cell.name)],
            wake: self.next_poll(),
        })
    }

    fn next_poll(&self) -> Wake {
        let runtime = self.background.renewals().clone();
        let interval = self.poll_interval();
        Wake::new(async move {
            // The caller's runtime may have no timer. An error means that the client was closed.
            let _ = runtime.spawn(async move { tokio::time::sleep(interval).await }).await;
            Woken::Ask
        })
    }

    pub(super) async fn time(&self, key: &Key) -> Result<Duration> {
        let cell = self.cell_of(key);
        self.read(&cell, Lane::Others).await?;
        Ok(self.rules(&self.full_key(key), &cell.knowledge())?.now.estimate)
    }

    pub(super) async fn list(&self, starts_with: &str, after: Option<Cursor>) -> Result<Page> {
        let (cells, next) = self.read_page(after).await?;
        let held_key = |cell: &Arc<KnownCell>| {
            let (key, is_held) = self.examine(cell, |rules| !rules.holders().is_empty())?;
            (is_held && key.as_str().starts_with(starts_with)).then_some(key)
        };
        Ok(Page { keys: cells.iter().filter_map(held_key).collect(), next })
    }

    pub(super) async fn list_records(&self, starts_with: &str, after: Option<Cursor>) -> Result<RecordPage> {
        let (cells, next) = self.read_page(after).await?;
        let listed = |cell: &Arc<KnownCell>| {
            let (key, stored) = self.examine(cell, |rules| rules.record())?;
            let (record, age) = stored?;
            key.as_str().starts_with(starts_with).then_some((key, record, age))
        };
        Ok(RecordPage { records: cells.iter().filter_map(listed).collect(), next })
    }

    pub(super) async fn prune(&self, idle: Duration, after: Option<Cursor>) -> Result<PrunePage> {
        if !self.profile.can_remove {
            let what = "pruning needs a conditional delete, which this store does not have";
            return Err(Error::new(ErrorKind::Unsupported, what)
                .advice("let the store delete old records, for example with a lifecycle rule"));
        }
        let (cells, next) = self.read_page(after).await?;
        let mut page = PrunePage { next, ..PrunePage::default() };
        for cell in cells {
            self.prune_cell(&cell, idle, &mut page).await?;
        }
        Ok(page)
    }

    /// Deletes a cell that is unused, or else its run record if that has expired.
    async fn prune_cell(&self, cell: &KnownCell, idle: Duration, page: &mut PrunePage) -> Result<()> {
        let found = self.examine(cell, |rules| {
            let version = rules.knowledge.snapshot().version.clone();
            (version.filter(|_| rules.is_unused(idle)), rules.has_expired_record())
        });
        let Some((key, (unused_version, has_expired_record))) = found else { return Ok(()) };
        if let Some(version) = unused_version {
            if self.request(Lane::Others, self.store.remove(&cell.name, &version), Error::maybe).await? {
                page.keys += 1;
                page.records += u64::from(has_expired_record);
            }
        } else if has_expired_record {
            let key = self.full_key(&key);
            let max_clock_age = self.options.timeout;
            let call = Call { cell, key: &key, lane: Lane::Others, max_clock_age, acquirer: None };
            page.records += u64::from(self.run(&call, |rules| Ok(rules.remove_expired_record())).await?);
        }
        Ok(())
    }

    /// Reads the cells of one page, and skips those that are not locks. A name does not reveal its key, so every cell
    /// must be read.
    async fn read_page(&self, after: Option<Cursor>) -> Result<(Vec<Arc<KnownCell>>, Option<Cursor>)> {
        let list = || self.request(Lane::Others, self.store.list(after.clone()), |error| error);
        let (names, next) = self.with_retries(list).await?;
        let listed: Vec<_> = names.into_iter().map(|name| self.cell(name)).collect();
        let mut cells = Vec::new();
        for chunk in listed.chunks(CONCURRENT_READS) {
            let reads = chunk.iter().map(|cell| self.with_retries(|| self.read(cell, Lane::Others)));
            let results = join_all(reads).await;
            for (cell, result) in chunk.iter().zip(results) {
                match result {
                    Ok(()) => cells.push(cell.clone()),
                    Err(error) if error.kind() == ErrorKind::NotALock => {}
                    Err(error) => return Err(error),
                }
            }
        }
        Ok((cells, next))
    }

    /// Repeats a request after a transient failure. A listing reads every cell, so it is likely to meet one. A timeout
    /// is final, because the caller would otherwise wait for several.
    async fn with_retries<T, F: Future<Output = Result<T>>>(&self, request: impl Fn() -> F) -> Result<T> {
        for delay in RETRY_DELAYS {
            let sent = self.background.now();
            let reply = request().await;
            let has_timed_out = self.background.now().since(sent) >= self.options.timeout;
            if has_timed_out || !reply.as_ref().is_err_and(Error::is_unavailable) {
                return reply;
            }
            tokio::time::sleep(delay).await;
        }
        request().await
    }

    /// Applies `question` to a listed cell. Returns `None` if the cell belongs to no key of this client.
    fn examine<T>(&self, cell: &KnownCell, question: impl FnOnce(&Rules<'_>) -> T) -> Option<(Key, T)> {
        let knowledge = cell.knowledge();
        let full_key = match &knowledge.snapshot().body {
            Some(body) if cell_name(&body.key) == cell.name => &body.key,
            None if maps_to_itself(&cell.name) => &cell.name,
            _ => return None,
        };
        let key = Key::new(full_key.strip_prefix(&self.options.prefix)?).ok()?;
        Some((key, question(&self.rules(full_key, &knowledge).ok()?)))
    }
}
