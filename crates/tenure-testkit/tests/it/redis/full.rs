//! Servers whose memory is used up, and databases that other applications use too, in every form of deployment.

use tenure::Released;
use tenure_lab::server::{Member, Sentinel};
use tenure_testkit::harness::RedlockHarness;

use super::*;
use crate::support::{acquiring, connect, hosts};

struct Deployment {
    url: String,
    servers: Vec<RedisServer>,
    _sentinel: Option<Sentinel>,
}

impl Deployment {
    fn single() -> Deployment {
        let server = server(&[]);
        Deployment { url: format!("{}&timeout=60s", url(&server)), servers: vec![server], _sentinel: None }
    }

    fn watched() -> Deployment {
        let server = server(&[]);
        let sentinel = Sentinel::start(server.address()).unwrap();
        let url = format!("redis+sentinel://{}?restart_wait=0&master=main&timeout=60s", sentinel.address());
        Deployment { url, servers: vec![server], _sentinel: Some(sentinel) }
    }

    fn cluster() -> Deployment {
        let options = RedisOptions { member: Member::Alone, ..RedisOptions::default() };
        let servers = vec![RedisServer::start(options).unwrap()];
        Deployment {
            url: format!("redis+cluster://{}?restart_wait=0&timeout=60s", hosts(&servers)),
            servers,
            _sentinel: None,
        }
    }

    fn voters() -> Deployment {
        let servers = RedlockHarness::of(3).into_servers();
        let url = format!("redlock://{}?timeout=60s&max_ttl=1h", hosts(&servers));
        Deployment { url, servers, _sentinel: None }
    }

    fn on_all(&self, line: &str) {
        for server in &self.servers {
            run(server, line);
        }
    }

    /// Also sets the token counter behind the clock, where it is after ten quiet seconds.
    fn use_up_memory(&self) {
        self.on_all("DECRBY tenure:token 3600000000");
        self.on_all("CONFIG SET maxmemory 1");
    }
}

async fn works_without_memory(deployment: Deployment) {
    let holder = connect(&deployment.url).await;
    let kept = holder.mutex("kept").ttl(TTL).acquire().await.unwrap();
    let forced = holder.mutex("forced").ttl(TTL).acquire().await.unwrap();
    deployment.use_up_memory();
    deployment.on_all("SCRIPT FLUSH");
    deployment.on_all("CLIENT KILL TYPE normal");
    deployment.on_all("CLIENT KILL TYPE pubsub");

    let operator = connect(&deployment.url).await;
    assert_eq!(operator.list_held("", 10).await.unwrap().keys, ["forced", "kept"].map(key));
    let view = operator.inspect("forced").await.unwrap();
    assert_eq!(operator.force_release("forced", &view.holders).await.unwrap().len(), 1);
    let error = operator.mutex("new").try_acquire().await.expect_err("there is no memory");
    assert_error(&error, ErrorKind::Unavailable, "out of memory");

    // The first request on each connection may be written before the closed socket is noticed.
    until("the holder has reconnected", HANG, async || {
        holder.inspect("kept").await.is_ok() && kept.extend(TTL).await.is_ok()
    })
    .await;
    assert_eq!(forced.release().await.unwrap(), Released::WasLost);
    assert_eq!(kept.release().await.unwrap(), Released::Released);
}

#[tokio::test]
async fn a_full_server_serves_operators_and_holders() {
    works_without_memory(Deployment::single()).await;
}

#[tokio::test]
async fn a_full_primary_of_sentinels_serves_operators_and_holders() {
    works_without_memory(Deployment::watched()).await;
}

#[tokio::test]
async fn a_full_cluster_serves_operators_and_holders() {
    works_without_memory(Deployment::cluster()).await;
}

#[tokio::test]
async fn full_voters_serve_operators_and_holders() {
    works_without_memory(Deployment::voters()).await;
}

/// After a restart, the first connection has to record the new run of each voter.
#[tokio::test]
async fn full_voters_accept_connections_after_a_restart() {
    let deployment = Deployment::voters();
    deployment.on_all("SET tenure:voter earlier-run:0:0");
    deployment.use_up_memory();
    assert!(connect(&deployment.url).await.inspect("a").await.unwrap().holders.is_empty());
}

/// A late bid may have left a ballot unrecorded, and recording it needs memory.
#[tokio::test]
async fn full_voters_answer_the_release_of_a_lost_lock() {
    let deployment = Deployment::voters();
    let tenure = connect(deployment.url.replace("timeout=60s", "timeout=10s")).await;
    let lease = tenure.mutex("a").acquire().await.unwrap();
    deployment.on_all("DEL a tenure:{a}:ballot");
    deployment.use_up_memory();
    assert_eq!(lease.release().await.unwrap(), Released::WasLost);
}

#[tokio::test]
async fn a_full_server_stores_the_run_record_of_a_holder() {
    for deployment in [Deployment::single(), Deployment::cluster()] {
        let tenure = connect(&deployment.url).await;
        let engine = tenure.engine();
        let record = Record(b"done".to_vec());
        let holders = [acquire_request("a", 1, ALONE), acquire_request("b", 2, READER)];
        for holder in &holders {
            engine.granted(holder).await;
        }
        deployment.use_up_memory();
        for holder in &holders {
            engine.write_record(&holder.lock_entry(), &record).await.unwrap();
            assert_eq!(engine.inspect(&holder.key).await.unwrap().record.unwrap().0, record);
        }
    }
}

/// The token in the handoff message is too small here, so the waiter has to request another one.
#[tokio::test]
async fn a_full_server_completes_a_handoff_that_needs_a_request() {
    let deployment = Deployment::single();
    let holder = connect(&deployment.url).await;
    let waiter = connect(&deployment.url).await;
    let lease = holder.mutex("a").ttl(TTL).acquire().await.unwrap();
    let waiting = acquiring(waiter.mutex("a").ttl(TTL));
    until("it waits", HANG, async || !holder.inspect("a").await.unwrap().waiters.is_empty()).await;
    deployment.use_up_memory();
    assert!(crate::support::pass_on(lease, waiting).await.is_held());
}

/// Several pages of keys in one cluster slot. Some strings begin like the value of a lock.
const OTHER_APPLICATIONS: &str = r"
    for n = 1, 400 do
      local name = '{app}' .. n
      redis.call('SET', name .. ':forever', 'value')
      redis.call('SET', name .. ':cache', 'value', 'EX', 3600)
      redis.call('SET', name .. ':tenant', 't1:orders')
      redis.call('SET', name .. ':\255\0\n', '\255\0', 'EX', 3600)
      redis.call('HSET', name .. ':hash', 'a', 'b')
      redis.call('RPUSH', name .. ':list', 'a')
      redis.call('ZADD', name .. ':zset', 1, 'a')
    end";

async fn ignores_other_applications(deployment: Deployment) {
    for server in &deployment.servers {
        command(server, &["EVAL", OTHER_APPLICATIONS, "1", "{app}"]);
        run(server, "ACL SETUSER bob on >pw ~orders/* ~tenure:* allchannels +@all");
    }
    for url in [deployment.url.clone(), deployment.url.replace("://", "://bob:pw@")] {
        let tenure = connect(&url).await;
        let _lease = tenure.mutex("orders/1").ttl(TTL).acquire().await.unwrap();
        assert_eq!(tenure.list_held("", 3).await.unwrap().keys, [key("orders/1")], "{url}");
        let view = tenure.inspect("orders/1").await.unwrap();
        assert_eq!(tenure.force_release("orders/1", &view.holders).await.unwrap().len(), 1);
    }
    assert_eq!(run(&deployment.servers[0], "KEYS {app}*").texts().len(), 2800);
}

#[tokio::test]
async fn a_server_lists_no_keys_of_other_applications() {
    ignores_other_applications(Deployment::single()).await;
}

#[tokio::test]
async fn a_cluster_lists_no_keys_of_other_applications() {
    ignores_other_applications(Deployment::cluster()).await;
}

#[tokio::test]
async fn voters_list_no_keys_of_other_applications() {
    ignores_other_applications(Deployment::voters()).await;
}
