//! A placeholder engine for a store that is unavailable when the client starts.
//!
//! A task on the request runtime keeps connecting. Until it succeeds, every request fails with the last connection
//! error and is known not to have taken effect. After that, every request goes to the real engine, which handles
//! reconnection itself. The task ends on success, or when the placeholder is dropped.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tokio::sync::{oneshot, watch};

use crate::base::background::Background;
use crate::base::error::{Error, Result};
use crate::base::guarantees::Guarantees;
use crate::base::key::Key;
use crate::base::time::check_ttl;
use crate::base::unpoisoned::Mutex;
use crate::contract::{
    AcquireRequest, Answer, Cursor, Engine, EventListener, Grant, LockEntry, Page, PrunePage, RateReply,
    RateRequest, Record, RecordPage, Released, RenewRequest, Renewed, View,
};
use crate::engine_common::settings::Settings;
use crate::registry;

/// The maximum delay between two attempts to connect. Jitter shortens it by up to half.
const MAX_RECONNECT_DELAY: Duration = Duration::from_secs(1);

/// An engine that forwards to the real one as soon as it is connected.
#[derive(Debug)]
pub(crate) struct Lazy {
    guarantees: Guarantees,
    opened: watch::Receiver<Result<Arc<dyn Engine>>>,
    /// Passes the core's listener to the connecting task.
    listener: Mutex<Option<oneshot::Sender<EventListener>>>,
}

impl Lazy {
    /// Starts connecting in the background, after a first attempt that failed with `error`.
    pub(crate) fn open(
        url: &str,
        settings: Settings,
        background: &Background,
        error: Error,
    ) -> Result<Arc<dyn Engine>> {
        let guarantees = (registry::find(url)?.guarantees)();
        let (opened_sender, opened) = watch::channel(Err(error));
        let (listener_sender, listener) = oneshot::channel::<EventListener>();
        let url = url.to_owned();
        let task_background = background.clone();
        background.requests().spawn(async move {
            // The core subscribes before any request is sent.
            let Ok(listener) = listener.await else { return };
            while !opened_sender.is_closed() {
                task_background
                    .sleep_until(
                        task_background.now()
                            + task_background.jitter(MAX_RECONNECT_DELAY / 2..MAX_RECONNECT_DELAY),
                    )
                    .await;
                let engine = registry::open(&url, &settings, &task_background).await;
                if let Ok(engine) = &engine {
                    engine.subscribe(listener.clone());
                }
                let is_open = engine.is_ok();
                let _ = opened_sender.send_replace(engine);
                if is_open {
                    return;
                }
            }
        });
        Ok(Arc::new(Lazy { guarantees, opened, listener: Mutex::new(Some(listener_sender)) }))
    }

    fn engine(&self) -> Result<Arc<dyn Engine>> {
        let opened = self.opened.borrow().clone();
        opened.map_err(|error| error.surely().prefixed("not connected yet: "))
    }
}

#[async_trait]
impl Engine for Lazy {
    fn guarantees(&self) -> Guarantees {
        self.guarantees.clone()
    }

    async fn acquire(&self, request: &AcquireRequest) -> Result<Answer> {
        let engine = self.engine()?;
        // This server may have tighter bounds than the engine's general guarantees.
        check_ttl(request.ttl, &engine.guarantees())?;
        engine.acquire(request).await
    }

    async fn update_lock(&self, entry: &LockEntry, value: &[u8]) -> Result<Grant> {
        self.engine()?.update_lock(entry, value).await
    }

    async fn renew(&self, request: &RenewRequest) -> Vec<Renewed> {
        match self.engine() {
            Ok(engine) => engine.renew(request).await,
            Err(error) => request.unknown(&error),
        }
    }

    fn renewal_group(&self, entry: &LockEntry) -> u64 {
        self.engine().map_or(0, |engine| engine.renewal_group(entry))
    }

    async fn release(&self, entry: &LockEntry) -> Result<Released> {
        self.engine()?.release(entry).await
    }

    async fn write_record(&self, entry: &LockEntry, record: &Record) -> Result<()> {
        self.engine()?.write_record(entry, record).await
    }

    async fn inspect(&self, key: &Key) -> Result<View> {
        self.engine()?.inspect(key).await
    }

    async fn inspect_holders(&self, key: &Key) -> Result<View> {
        self.engine()?.inspect_holders(key).await
    }

    async fn list(&self, starts_with: &str, after: Option<Cursor>) -> Result<Page> {
        self.engine()?.list(starts_with, after).await
    }

    async fn list_records(&self, starts_with: &str, after: Option<Cursor>) -> Result<RecordPage> {
        self.engine()?.list_records(starts_with, after).await
    }

    async fn prune(&self, idle: Duration, after: Option<Cursor>) -> Result<PrunePage> {
        self.engine()?.prune(idle, after).await
    }

    async fn rate_limit(&self, request: &RateRequest) -> Result<Vec<RateReply>> {
        self.engine()?.rate_limit(request).await
    }

    async fn time(&self, key: &Key) -> Result<Duration> {
        self.engine()?.time(key).await
    }

    fn records_complete_since(&self, key: &Key) -> Option<Duration> {
        self.engine().ok()?.records_complete_since(key)
    }

    fn may_lack_clock(&self) -> bool {
        self.engine().is_ok_and(|engine| engine.may_lack_clock())
    }

    fn takeover_delay(&self) -> Option<Duration> {
        self.engine().map_or(Some(Duration::ZERO), |engine| engine.takeover_delay())
    }

    fn subscribe(&self, listener: EventListener) {
        if let Some(sender) = self.listener.lock().take() {
            let _ = sender.send(listener);
        }
    }
}
