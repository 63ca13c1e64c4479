//! A client reuses entry names and leases. A write that arrives late must not affect the lock that uses them by then.

use std::sync::Arc;
use std::time::Duration;

use tenure::engine::{AcquireRequest, Answer, Engine, LockEntry, Mode, Record, RenewRequest, Renewed, Woken};
use tenure::internals::open_engine;
use tenure::{Background, Key};
use tenure_lab::patience::{HANG, until};
use tenure_lab::server::etcd::text;
use tenure_lab::server::{EtcdOptions, EtcdServer};

use super::relay::{LateRequest, Relay};
use crate::support::etcd::*;
use crate::support::*;

const TTL: Duration = Duration::from_secs(3600);

/// A client behind a relay, and a rival that is connected directly.
struct Scene {
    server: EtcdServer,
    relay: Relay,
    background: Background,
    client: Arc<dyn Engine>,
    rival: Arc<dyn Engine>,
}

impl Scene {
    async fn start() -> Option<Scene> {
        let server = server(EtcdOptions::default())?;
        let relay = Relay::start(server.address()).await;
        let background = Background::threads().unwrap();
        let open = async |address| open_engine(&format!("etcd://{address}?timeout=60s"), &background).await;
        let client = open(relay.address).await.unwrap();
        let rival = open(server.address()).await.unwrap();
        Some(Scene { server, relay, background, client, rival })
    }

    fn claim(&self) -> AcquireRequest {
        let key = Key::new("k").unwrap();
        let owner = self.background.owner();
        AcquireRequest::new(key, owner, Mode::Exclusive, TTL).with_join(true)
    }

    async fn rival_acquires(&self) -> LockEntry {
        let request = self.claim();
        grant_of(self.rival.acquire(&request).await);
        request.lock_entry()
    }

    async fn renew(&self, lock_entry: &LockEntry) -> Renewed {
        self.client.renew(&RenewRequest::new(std::slice::from_ref(lock_entry))).await.remove(0)
    }

    /// The name of the newest entry, encoded as the first field of a protobuf message.
    fn newest_name(&self) -> Vec<u8> {
        let found = entries(&self.server, "k");
        let created = |entry: &&serde_json::Value| entry["create_revision"].as_str()?.parse::<i64>().ok();
        let name = text(&found["kvs"].as_array().unwrap().iter().max_by_key(created).unwrap()["key"]);
        [&[0x0a, u8::try_from(name.len()).unwrap()], name.as_bytes()].concat()
    }

    /// The operation that deletes the newest entry.
    fn deletion(&self) -> Vec<u8> {
        let name = self.newest_name();
        [vec![0x1a, u8::try_from(name.len()).unwrap()], name].concat()
    }

    /// Releases twice: the first request is withheld, and the second one succeeds.
    async fn release_late(&self, lock_entry: &LockEntry) -> LateRequest {
        let first =
            async { assert!(self.client.release(lock_entry).await.unwrap_err().may_have_taken_effect()) };
        let late = self.relay.withhold(self.deletion(), first).await;
        let _ = self.client.release(lock_entry).await.unwrap();
        late
    }

    /// The client acquires the free key, and must still hold it after the late request has arrived.
    async fn next_lock_survives(&self, late: LateRequest) {
        let next = self.claim();
        grant_of(self.client.acquire(&next).await);
        late.deliver().await;
        let answer = self.rival.acquire(&self.claim().with_join(false)).await.unwrap();
        assert!(matches!(answer, Answer::Busy(_)), "there are two holders");
        assert!(matches!(self.renew(&next.lock_entry()).await, Renewed::Kept(_)));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_release_of_an_abandoned_wait_spares_the_next_lock() {
    let Some(scene) = Scene::start().await else { return };
    let held = scene.rival_acquires().await;
    let waiter = scene.claim();
    let _busy = busy_of(scene.client.acquire(&waiter).await);
    // The refresh moves the entry away from the lease that it is named after.
    assert!(matches!(scene.renew(&waiter.lock_entry()).await, Renewed::Waiting(_)));
    let late = scene.release_late(&waiter.lock_entry()).await;
    let _ = scene.rival.release(&held).await.unwrap();
    scene.next_lock_survives(late).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_release_of_an_extended_lock_spares_the_next_lock() {
    let Some(scene) = Scene::start().await else { return };
    let first = scene.claim();
    grant_of(scene.client.acquire(&first).await);
    let extended = LockEntry { term: TTL * 2, ..first.lock_entry() };
    assert!(matches!(scene.renew(&extended).await, Renewed::Kept(ttl) if ttl > TTL));
    let late = scene.release_late(&extended).await;
    scene.next_lock_survives(late).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_release_of_a_handoff_spares_the_next_lock() {
    let Some(scene) = Scene::start().await else { return };
    let held = scene.rival_acquires().await;
    let waiter = scene.claim();
    let busy = busy_of(scene.client.acquire(&waiter).await);
    assert!(matches!(scene.renew(&waiter.lock_entry()).await, Renewed::Waiting(_)));
    let _ = scene.rival.release(&held).await.unwrap();
    assert!(matches!(in_time(busy.wake).await, Woken::Granted(_)));
    let late = scene.release_late(&waiter.lock_entry()).await;
    scene.next_lock_survives(late).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_deletion_of_an_expired_entry_spares_the_next_lock() {
    let Some(scene) = Scene::start().await else { return };
    let held = scene.rival_acquires().await;
    let waiter = scene.claim();
    let _busy = busy_of(scene.client.acquire(&waiter).await);
    let deletion = scene.deletion();
    // The client deletes a queue entry that is not refreshed again.
    let refresh = async { assert!(matches!(scene.renew(&waiter.lock_entry()).await, Renewed::Waiting(_))) };
    let late = scene.relay.withhold(deletion, refresh).await;
    let _ = scene.rival.release(&held).await.unwrap();
    until("the entry is gone", HANG, async || leases(&scene.server, "k").is_empty()).await;
    // The name is free once the client's second attempt has succeeded.
    tokio::time::sleep(Duration::from_millis(500)).await;
    scene.next_lock_survives(late).await;
}

/// A waiter moves to a short lease, and back to a long one when it is granted the lock.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_move_does_not_put_a_lock_on_the_short_lease_of_its_wait() {
    let Some(scene) = Scene::start().await else { return };
    let held = scene.rival_acquires().await;
    let waiter = scene.claim();
    let lock_entry = waiter.lock_entry();
    let busy = busy_of(scene.client.acquire(&waiter).await);
    // In a put that keeps the value, the lease follows the name.
    let put = [scene.newest_name(), vec![0x18]].concat();
    let refresh = async { assert!(matches!(scene.renew(&lock_entry).await, Renewed::Unknown(_))) };
    let late = scene.relay.withhold(put, refresh).await;
    assert!(matches!(scene.renew(&lock_entry).await, Renewed::Waiting(_)));
    let _ = scene.rival.release(&held).await.unwrap();
    assert!(matches!(in_time(busy.wake).await, Woken::Granted(_)));
    assert!(matches!(scene.renew(&lock_entry).await, Renewed::Kept(ttl) if ttl > TTL / 2));
    let renewed_on = leases(&scene.server, "k");
    late.deliver().await;
    assert_eq!(leases(&scene.server, "k"), renewed_on, "the lock would expire while its lease is valid");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_record_is_rejected_although_the_next_holder_has_the_same_name() {
    let Some(scene) = Scene::start().await else { return };
    let first = scene.claim();
    grant_of(scene.client.acquire(&first).await);
    let name = scene.newest_name();
    let write = async {
        let written = scene.client.write_record(&first.lock_entry(), &Record(b"late".to_vec())).await;
        assert!(written.unwrap_err().may_have_taken_effect());
    };
    let late = scene.relay.withhold(b"\nlate".to_vec(), write).await;
    let _ = scene.client.release(&first.lock_entry()).await.unwrap();

    let next = scene.claim();
    grant_of(scene.client.acquire(&next).await);
    assert_eq!(scene.newest_name(), name);
    let done = Record(b"done".to_vec());
    scene.client.write_record(&next.lock_entry(), &done).await.unwrap();
    late.deliver().await;
    assert_eq!(scene.rival.inspect(&next.key).await.unwrap().record.unwrap().0, done);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiter_cannot_write_a_record() {
    let Some(scene) = Scene::start().await else { return };
    scene.rival_acquires().await;
    let waiter = scene.claim();
    let _busy = busy_of(scene.client.acquire(&waiter).await);
    assert!(
        scene
            .client
            .write_record(&waiter.lock_entry(), &Record(b"early".to_vec()))
            .await
            .unwrap_err()
            .is_lost()
    );
}
