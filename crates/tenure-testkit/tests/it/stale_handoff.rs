//! A handoff notification that arrives after two stale refreshes of its waiter, on the engines whose mailboxes are fed
//! by a notification or a watch. Messages are only delayed.
//!
//! 1. The holder releases, and the notification of the handoff is held.
//! 2. A refresh of the waiter finds the lock. Its reply, *kept*, is held.
//! 3. The next refresh is held until that lock has expired. Its reply is *lost*.
//! 4. *Kept* arrives, so the waiter requests its token. *Lost* arrives, which closes its mailbox.
//! 5. The notification arrives, followed by the reply to the request for the token.
//!
//! If that request has created a new lock, and the notification releases it as unwanted, the waiter gets a lease
//! without a lock.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tenure::engine::{LockEntry, Mode, Owner};
use tenure::internals::open_engine;
use tenure::{Background, Key, Lease, Tenure};
use tenure_lab::judge::{MachineClock, Recorder, Watched, What};
use tenure_lab::patience::{HANG, until};
use tenure_lab::proxy::{Caught, Http2, Kind, Message, Pg, Proxy, Trap};
use tenure_lab::server::{EtcdServer, PostgresServer, can_run};
use tenure_testkit::harness::{EtcdHarness, Harness, PostgresHarness};
use tenure_testkit::late::Open;
use tokio::task::JoinHandle;

use crate::support::{connect, in_time};

const HOUR: Duration = Duration::from_secs(3600);
const MIN_TTL: Duration = Duration::from_millis(900);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn postgres_leaves_no_lease_without_a_lock() {
    if !can_run(PostgresServer::missing()) {
        return;
    }
    let harness = PostgresHarness::plain();
    let proxy = Proxy::start(harness.server().address(), Pg).unwrap();
    let rival = connect(format!("{}?timeout=60s", harness.server().url())).await;
    let url = harness.server().url_at(proxy.address());
    let open: Open = |url, background| Box::pin(open_engine(url, background));
    Stage { harness: &harness, proxy, url, open, rival }.play().await;
    harness.passed();
}

/// etcd sends the watch event on the connection of the acquire requests, so the event arrives before any new lock is
/// created.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_leaves_no_lease_without_a_lock() {
    if !can_run(EtcdServer::missing()) {
        return;
    }
    let harness = EtcdHarness::plain();
    let proxy = Proxy::start(harness.server().address(), Http2::new()).unwrap();
    let rival = connect(format!("etcd://{}?timeout=60s", harness.server().address())).await;
    let url = format!("etcd://{}", proxy.address());
    let open: Open = |url, background| Box::pin(open_engine(url, background));
    Stage { harness: &harness, proxy, url, open, rival }.play().await;
}

struct Stage<'a> {
    harness: &'a dyn Harness,
    proxy: Proxy,
    /// The waiter's URL, which leads through the proxy.
    url: String,
    open: Open,
    rival: Tenure,
}

impl Stage<'_> {
    /// On a busy machine, the waiter's entry can expire too early. The scene is then repeated with a longer TTL.
    async fn play(&self) {
        let begun = Instant::now();
        for attempt in 1.. {
            let ttl = MIN_TTL.max(self.harness.guarantees().shortest_term) * attempt;
            let key = Key::new(format!("handoff-{attempt}")).unwrap();
            let holder = self.rival.mutex(&key).ttl(HOUR).acquire().await.unwrap();
            let mut scene = Scene::start(self, key, ttl).await;
            if let Some(lease) = scene.play(holder).await {
                return scene.check(&lease).await;
            }
            assert!(begun.elapsed() < HANG, "the order of messages was not reached:\n{}", scene.history());
        }
    }
}

/// One attempt. Its steps return `None` if the messages have taken another order.
struct Scene<'a> {
    stage: &'a Stage<'a>,
    key: Key,
    client: Tenure,
    recorder: Recorder,
    /// Catches the waiter's first acquire request.
    first_request: Trap,
    waiter: JoinHandle<tenure::Result<Lease>>,
}

impl<'a> Scene<'a> {
    async fn start(stage: &'a Stage<'a>, key: Key, ttl: Duration) -> Scene<'a> {
        let background = Background::threads().unwrap();
        let engine = (stage.open)(&format!("{}?timeout=60s", stage.url), &background).await.unwrap();
        let recorder = Recorder::new(Arc::new(MachineClock));
        let client = Tenure::with_background(Arc::new(Watched::new(engine, &recorder, 0)), background);
        let name = key.to_string();
        let first_request =
            trap_one(&stage.proxy, move |kind, message| kind == Kind::Request && message.holds(&name));
        let lock = client.mutex(&key).ttl(ttl);
        let waiter = tokio::spawn(async move { lock.acquire().await });
        Scene { stage, key, client, recorder, first_request, waiter }
    }

    async fn play(&mut self, holder: Lease) -> Option<Lease> {
        let first_request = self.wait(|| self.first_request.first()).await?;
        let commands = first_request.connection;
        first_request.deliver().await;
        let owner = self.wait(|| self.queued_owner()).await?;
        // This also catches the renewals of the lease, which would tell its holder of a loss before the check.
        let name = self.key.to_string();
        let refreshes = self.stage.proxy.trap(move |kind, message| {
            kind == Kind::Request && message.connection != commands && message.holds(&name)
        });
        self.wait(|| refreshes.first()).await?;

        let push = trap_one(&self.stage.proxy, |kind, _| kind == Kind::Push);
        let _ = holder.release().await.unwrap();
        let is_handed_off = self.stage.harness.truth(&self.key).await == [owner.to_string()];
        let caught_push = if is_handed_off { self.wait(|| push.first()).await } else { None };
        push.stop();
        let push = caught_push?;

        // A reply on the connection of the notification could not overtake it.
        let overtaking = |index: usize| {
            refreshes.caught().into_iter().filter(|caught| caught.connection != push.connection).nth(index)
        };
        let kept = self.execute(self.wait(|| overtaking(0)).await?).await?;
        until("the lock expires", HANG, async || self.stage.harness.truth(&self.key).await.is_empty()).await;

        // In SQL, the next refresh needs the connection of this one. It must still precede the request for the token.
        let name = self.key.to_string();
        let token_request = trap_one(&self.stage.proxy, move |kind, message| {
            kind == Kind::Request && message.connection == commands && message.holds(&name)
        });
        kept.deliver().await;
        let first_reply = self.wait(|| self.replies(owner).into_iter().next()).await?;
        (first_reply == What::Granted { owner }).then_some(())?;
        let lost = self.execute(self.wait(|| overtaking(1)).await?).await?;

        let token = self.trap_reply(commands);
        token_request.stop();
        if let Some(request) = token_request.first() {
            request.deliver().await;
        }
        if push.connection != commands {
            self.wait(|| token.first()).await?;
        }
        lost.deliver().await;
        self.wait(|| self.replies(owner).contains(&What::Gone { owner }).then_some(())).await?;
        push.deliver().await;
        // The reply to a refresh on the same connection shows that the client has read the notification.
        if let Some(behind) = refreshes.first().filter(|caught| caught.connection == push.connection) {
            let replies = self.replies(owner).len();
            behind.deliver().await;
            self.wait(|| (self.replies(owner).len() > replies).then_some(())).await?;
        }
        self.wait(|| token.first()).await?.deliver().await;
        in_time(&mut self.waiter).await.unwrap().ok()
    }

    async fn check(&self, lease: &Lease) {
        // A client's requests for one key are executed in order, so this one follows any release that it has started.
        let stranger = Owner::from_id(1);
        let entry = LockEntry {
            key: self.key.clone(),
            owner: stranger,
            mode: Mode::Exclusive,
            term: HOUR,
            raw: None,
        };
        let _ = self.client.engine().release(&entry).await.unwrap();
        let second = self.stage.rival.mutex(&self.key).ttl(HOUR).try_acquire().await.unwrap();
        assert!(
            second.is_none() || !lease.is_held(),
            "the rival has the lock, and the waiter's lease is valid for {:?} more:\n{}",
            lease.remaining(),
            self.history()
        );
    }

    /// Lets the server execute a request, and returns its reply, which is held.
    async fn execute(&self, request: Caught) -> Option<Caught> {
        let reply = self.trap_reply(request.connection);
        request.deliver().await;
        self.wait(|| reply.first()).await
    }

    /// The proxy does not know the requests of etcd's replies.
    fn trap_reply(&self, connection: u64) -> Trap {
        let name = self.key.to_string();
        trap_one(&self.stage.proxy, move |kind, message| {
            let is_about_key = message.request.is_empty() || message.answers(&name);
            kind == Kind::Reply && message.connection == connection && is_about_key
        })
    }

    /// Waits until `find` finds something, or the waiter has stopped waiting.
    async fn wait<T>(&self, find: impl Fn() -> Option<T>) -> Option<T> {
        let begun = Instant::now();
        while !self.waiter.is_finished() {
            if let Some(found) = find() {
                return Some(found);
            }
            assert!(
                begun.elapsed() < HANG,
                "the scene hangs:\n{}{}",
                self.history(),
                self.stage.proxy.last()
            );
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        None
    }

    fn queued_owner(&self) -> Option<Owner> {
        self.recorder.history().events().iter().find_map(|event| match event.what {
            What::Queued { owner, .. } => Some(owner),
            _ => None,
        })
    }

    /// The replies by which the waiter has learned that it holds the lock, or that it has no entry.
    fn replies(&self, owner: Owner) -> Vec<What> {
        let wanted = [What::Granted { owner }, What::Gone { owner }];
        let history = self.recorder.history();
        history.events().iter().map(|event| event.what.clone()).filter(|what| wanted.contains(what)).collect()
    }

    fn history(&self) -> String {
        self.recorder.history().events().iter().map(|event| format!("{event}\n")).collect()
    }
}

impl Drop for Scene<'_> {
    fn drop(&mut self) {
        self.waiter.abort();
    }
}

/// Catches only the first message that `choose` accepts.
fn trap_one(proxy: &Proxy, choose: impl Fn(Kind, &Message<'_>) -> bool + Send + 'static) -> Trap {
    let mut is_due = true;
    proxy.trap(move |kind, message| choose(kind, message) && std::mem::take(&mut is_due))
}
