//! After a series of uncontended batches, the client bets that the next one is uncontended too.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use serde_json::json;
use tenure::engine::{AcquireRequest, Answer, Engine, Mode};
use tenure::internals::open_engine;
use tenure::{Background, Key, Released};
use tenure_lab::proxy::{Direction, Http2, Proxy, Verdict};
use tenure_lab::server::etcd::bytes;
use tenure_lab::server::{EtcdOptions, EtcdServer};

use crate::support::etcd::*;

const KEYS: usize = 16;

struct Scene {
    server: EtcdServer,
    proxy: Proxy,
    background: Background,
    client: Arc<dyn Engine>,
}

impl Scene {
    /// The client runs on the test's only thread, so the requests of one `join_all` share a batch.
    async fn start() -> Option<Scene> {
        let server = server(EtcdOptions::default())?;
        let proxy = Proxy::start(server.address(), Http2::new()).unwrap();
        let background = Background::current_runtime().unwrap();
        let client =
            open_engine(&format!("etcd://{}?timeout=60s", proxy.address()), &background).await.unwrap();
        Some(Scene { server, proxy, background, client })
    }

    fn requests(&self) -> Vec<AcquireRequest> {
        let request = |number| {
            AcquireRequest::new(
                Key::new(format!("k{number}")).unwrap(),
                self.background.owner(),
                Mode::Exclusive,
                Duration::from_secs(3600),
            )
        };
        (0..KEYS).map(request).collect()
    }

    /// Returns the token of each request that is granted.
    async fn acquire(&self, requests: &[AcquireRequest]) -> Vec<Option<u64>> {
        let token = |answer: tenure::Result<Answer>| match answer.unwrap() {
            Answer::Granted(grant) => Some(grant.raw),
            Answer::Busy(_) => None,
        };
        join_all(requests.iter().map(|request| self.client.acquire(request)))
            .await
            .into_iter()
            .map(token)
            .collect()
    }

    async fn release(&self, requests: &[AcquireRequest]) -> Vec<Released> {
        join_all(
            requests.iter().map(async |request| self.client.release(&request.lock_entry()).await.unwrap()),
        )
        .await
    }

    /// Sends uncontended batches, and checks that the last acquire had the flat form, which names each entry once.
    async fn warm_up(&self) {
        let (sender, mentions) = std::sync::mpsc::channel();
        self.proxy.rule(move |message| {
            let count = message.bytes.windows(4).filter(|part| part == b".x..").count();
            if message.direction == Direction::Request && count > 0 {
                let _ = sender.send(count);
            }
            Verdict::Pass
        });
        let mut last = vec![None; KEYS];
        for _ in 0..6 {
            let requests = self.requests();
            let tokens = self.acquire(&requests).await;
            assert!(tokens.iter().zip(&last).all(|(token, last)| token > last), "{tokens:?} after {last:?}");
            last = tokens;
            assert_eq!(self.release(&requests).await, [Released::Released; KEYS]);
        }
        let mentions: Vec<usize> = mentions.try_iter().collect();
        assert_eq!(mentions[mentions.len() - 2], KEYS, "{mentions:?}");
    }
}

#[tokio::test]
async fn a_lost_bet_changes_no_outcome() {
    let Some(scene) = Scene::start().await else { return };
    let rival = super::client(&scene.server).await;

    scene.warm_up().await;
    let lease = acquire(&rival, "k3", Duration::from_secs(3600)).await;
    let requests = scene.requests();
    for (number, token) in scene.acquire(&requests).await.into_iter().enumerate() {
        assert_eq!(token.is_some(), number != 3, "k{number}");
        assert_eq!(leases(&scene.server, &format!("k{number}")).len(), 1, "k{number}");
    }
    scene.release(&requests).await;
    assert_eq!(lease.release().await.unwrap(), Released::Released);

    scene.warm_up().await;
    let requests = scene.requests();
    scene.acquire(&requests).await;
    scene.server.ask("/v3/kv/deleterange", &json!({"key": bytes("k5/"), "range_end": bytes("k50")}));
    for (number, released) in scene.release(&requests).await.into_iter().enumerate() {
        assert_eq!(released == Released::WasLost, number == 5, "k{number}");
        assert_eq!(leases(&scene.server, &format!("k{number}")), [0; 0], "k{number}");
    }
}
