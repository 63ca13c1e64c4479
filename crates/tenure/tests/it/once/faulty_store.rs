//! A store whose clock a test sets, with connections that lose or delay the writes of run records.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use tenure::engine::memory::Memory;
use tenure::engine::{
    AcquireRequest, Answer, Cursor, Engine, EventListener, LockEntry, Page, PrunePage, Record, RecordPage,
    RenewRequest, Renewed, View,
};
use tenure::{Background, Error, ErrorKind, Guarantees, Key, Released, Result, Tenure};
use tokio::time::Instant;

/// The start of 2027, at which the store's clock begins.
pub(super) const NEW_YEAR: Duration = Duration::from_secs(1_798_761_600);

/// What happens to the next write of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// The write is executed, and its reply is lost.
    LostReply,
    /// The write fails, but arrives when the test delivers it.
    Late,
    /// The write is executed, and its reply never comes.
    Silence,
    /// The write is executed, and the connection is then down.
    Outage,
    /// The write takes this long by the store's clock.
    Slow(Duration),
}

/// The store dates only one record, so a test uses one key.
#[derive(Debug)]
pub(super) struct Store {
    memory: Memory,
    /// A time of the store's clock, and when it was set.
    clock: Mutex<(Duration, Instant)>,
    key: OnceLock<Key>,
    /// The stored record, with the store's time of its write.
    written: Mutex<Option<(Record, Duration)>>,
    late: Mutex<Vec<(LockEntry, Record)>>,
    restarted_at: Mutex<Option<Duration>>,
}

impl Store {
    pub(super) fn new() -> Arc<Store> {
        Arc::new(Store {
            memory: Memory::new(&Background::on_this_runtime(0)),
            clock: Mutex::new((NEW_YEAR, Instant::now())),
            key: OnceLock::new(),
            written: Mutex::default(),
            late: Mutex::default(),
            restarted_at: Mutex::default(),
        })
    }

    pub(super) fn client(self: &Arc<Self>, seed: u64) -> (Tenure, Arc<Connection>) {
        let background = Background::on_this_runtime(seed);
        let memory = self.memory.client(&background);
        let connection = Arc::new(Connection {
            store: self.clone(),
            memory,
            fault: Mutex::default(),
            is_down: false.into(),
        });
        (Tenure::with_background(connection.clone(), background), connection)
    }

    pub(super) fn now(&self) -> Duration {
        let (time, set_at) = *self.clock.lock().unwrap();
        time + set_at.elapsed()
    }

    /// Sets the clock that dates records. Locks expire as before.
    pub(super) fn set_clock(&self, time: Duration) {
        *self.clock.lock().unwrap() = (time, Instant::now());
    }

    pub(super) fn written(&self) -> Option<(Record, Duration)> {
        self.written.lock().unwrap().clone()
    }

    /// Restores what [`written`](Store::written) has returned earlier, as a server without an append-only file does.
    pub(super) fn restart(&self, snapshot: Option<(Record, Duration)>) {
        *self.written.lock().unwrap() = snapshot;
        *self.restarted_at.lock().unwrap() = Some(self.now());
    }

    pub(super) async fn deliver_late_writes(&self) {
        let late = std::mem::take(&mut *self.late.lock().unwrap());
        for (entry, record) in late {
            let _ = self.write(&entry, &record).await;
        }
    }

    async fn write(&self, entry: &LockEntry, record: &Record) -> Result<()> {
        assert_eq!(self.key.get_or_init(|| entry.key.clone()), &entry.key);
        self.memory.write_record(entry, record).await?;
        if self.memory.inspect(&entry.key).await?.record.is_some_and(|(stored, _)| stored == *record) {
            *self.written.lock().unwrap() = Some((record.clone(), self.now()));
        }
        Ok(())
    }

    /// Returns the key, its record and the record's age. If `memory` has dropped the record although it has not
    /// expired, a restart has brought it back.
    fn record(&self, is_in_memory: bool) -> Option<(Key, Record, Duration)> {
        let (record, written_at) = self.written()?;
        let age = self.now().saturating_sub(written_at);
        let key = self.key.get()?.clone();
        (is_in_memory || !record.is_expired(age)).then_some((key, record, age))
    }
}

#[derive(Debug)]
pub(super) struct Connection {
    store: Arc<Store>,
    memory: Memory,
    fault: Mutex<Option<Fault>>,
    is_down: AtomicBool,
}

impl Connection {
    pub(super) fn set_fault(&self, fault: Option<Fault>) {
        *self.fault.lock().unwrap() = fault;
    }

    pub(super) fn set_down(&self, is_down: bool) {
        self.is_down.store(is_down, Ordering::SeqCst);
    }

    fn if_up(&self) -> Result<&Memory> {
        if self.is_down.load(Ordering::SeqCst) { Err(unavailable()) } else { Ok(&self.memory) }
    }
}

fn unavailable() -> Error {
    Error::new(ErrorKind::Unavailable, "the connection is down")
}

#[async_trait]
impl Engine for Connection {
    fn guarantees(&self) -> Guarantees {
        self.memory.guarantees()
    }

    async fn acquire(&self, request: &AcquireRequest) -> Result<Answer> {
        self.if_up()?.acquire(request).await
    }

    async fn renew(&self, request: &RenewRequest) -> Vec<Renewed> {
        match self.if_up() {
            Ok(memory) => memory.renew(request).await,
            Err(error) => request.unknown(&error),
        }
    }

    async fn release(&self, entry: &LockEntry) -> Result<Released> {
        self.if_up()?.release(entry).await
    }

    async fn write_record(&self, entry: &LockEntry, record: &Record) -> Result<()> {
        self.if_up()?;
        let fault = self.fault.lock().unwrap().take();
        match fault {
            Some(Fault::Late) => self.store.late.lock().unwrap().push((entry.clone(), record.clone())),
            Some(Fault::Slow(delay)) => {
                self.store.set_clock(self.store.now() + delay);
                return self.store.write(entry, record).await;
            }
            Some(_) => self.store.write(entry, record).await?,
            None => return self.store.write(entry, record).await,
        }
        if fault == Some(Fault::Silence) {
            std::future::pending::<()>().await;
        }
        self.set_down(fault == Some(Fault::Outage));
        Err(unavailable().maybe())
    }

    async fn inspect(&self, key: &Key) -> Result<View> {
        let mut view = self.if_up()?.inspect(key).await?;
        let stored = self.store.record(view.record.is_some()).filter(|(stored, ..)| stored == key);
        view.record = stored.map(|(_, record, age)| (record, age));
        Ok(view)
    }

    async fn list(&self, starts_with: &str, after: Option<Cursor>) -> Result<Page> {
        self.if_up()?.list(starts_with, after).await
    }

    async fn list_records(&self, starts_with: &str, after: Option<Cursor>) -> Result<RecordPage> {
        let mut page = self.if_up()?.list_records(starts_with, after).await?;
        let stored = self.store.record(!page.records.is_empty());
        page.records = Vec::from_iter(stored.filter(|(key, ..)| key.as_str().starts_with(starts_with)));
        Ok(page)
    }

    async fn prune(&self, idle: Duration, after: Option<Cursor>) -> Result<PrunePage> {
        self.if_up()?.prune(idle, after).await
    }

    async fn time(&self, _key: &Key) -> Result<Duration> {
        self.if_up().map(|_| self.store.now())
    }

    fn records_complete_since(&self, _key: &Key) -> Option<Duration> {
        *self.store.restarted_at.lock().unwrap()
    }

    fn subscribe(&self, listener: EventListener) {
        self.memory.subscribe(listener);
    }
}
