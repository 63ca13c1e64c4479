//! Compatible servers and proxies, imitated by a relay that rewrites the replies of a real server.

use std::io::{BufRead, BufReader, Write};
use std::sync::atomic::{AtomicUsize, Ordering};

use tenure_testkit::harness::RedlockHarness;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::*;
use crate::support::{connect, hosts};

/// Rewrites what the server sent in one piece. `None` closes the connection.
type Rewrite = fn(&str) -> Option<String>;

/// Starts a relay and returns its address.
async fn relay(server: &RedisServer, rewrite: Rewrite) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let target = server.address();
    let carry = move |mut client: TcpStream| async move {
        let mut server = TcpStream::connect(target).await.unwrap();
        let (mut requests, mut to_client) = client.split();
        let (mut replies, mut to_server) = server.split();
        let rewriting = async {
            let mut buffer = vec![0; 1 << 16];
            while let Ok(count @ 1..) = replies.read(&mut buffer).await
                && let Some(reply) = rewrite(&String::from_utf8_lossy(&buffer[..count]))
                && to_client.write_all(reply.as_bytes()).await.is_ok()
            {}
        };
        tokio::select! {
            () = rewriting => {}
            _ = tokio::io::copy(&mut requests, &mut to_server) => {}
        }
    };
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(carry(client));
        }
    });
    address.to_string()
}

#[tokio::test]
async fn garnet_is_rejected() {
    let server = server(&[]);
    // The two names have the same length, so the reply stays well formed.
    let address = relay(&server, |reply| Some(reply.replace("redis_git_sha1:", "garnet_version:"))).await;
    let error = open(patient(&format!("redis://{address}?restart_wait=0"))).await.unwrap_err();
    assert_refused(&error, ErrorKind::Unsupported, "Garnet");
}

/// Dragonfly replies to `TIME` with integers.
#[tokio::test]
async fn the_time_may_be_two_integers() {
    let server = server(&[]);
    let as_integers: Rewrite = |reply| match reply.lines().collect::<Vec<_>>()[..] {
        ["*2", "$10", seconds, _, micros] => Some(format!("*2\r\n:{seconds}\r\n:{micros}\r\n")),
        _ => Some(reply.to_owned()),
    };
    let redis = client(&format!("redis://{}?restart_wait=0", relay(&server, as_integers).await)).await;
    let before: u64 = run(&server, "TIME").texts()[0].parse().unwrap();
    assert!(redis.time(&key("a")).await.unwrap().as_secs() >= before);
}

#[tokio::test]
async fn a_proxy_without_resp3_is_named_as_the_cause() {
    let server = server(&[]);
    let proxies: [(Rewrite, ErrorKind); 3] = [
        (|_| Some("-unsupported command 'HELLO'\r\n".to_owned()), ErrorKind::Unsupported),
        (|_| Some("-NOAUTH Authentication required.\r\n".to_owned()), ErrorKind::Unsupported),
        (|_| None, ErrorKind::Unavailable),
    ];
    let mut wrong = Vec::new();
    for (rewrite, kind) in proxies {
        let url = format!("redis://:s3cret@{}", relay(&server, rewrite).await);
        let error = open(patient(&url)).await.unwrap_err();
        if error.kind() != kind || error.may_have_taken_effect() || !error.to_string().contains("RESP3") {
            wrong.push(error);
        }
    }
    assert!(wrong.is_empty(), "{wrong:?}");
}

/// Redis Software and Redis Cloud do not allow `INFO` in scripts.
#[tokio::test]
async fn voters_that_were_flushed_call_no_info_in_a_script() {
    let servers = RedlockHarness::of(3).into_servers();
    let tenure = connect(format!("redlock://{}?timeout=60s", hosts(&servers))).await;
    let mut monitor = std::net::TcpStream::connect(servers[0].address()).unwrap();
    monitor.set_read_timeout(Some(HANG)).unwrap();
    monitor.write_all(b"MONITOR\r\n").unwrap();
    let mut commands = BufReader::new(monitor).lines().map(Result::unwrap);
    assert_eq!(commands.next().unwrap(), "+OK");
    for server in &servers[..2] {
        run(server, "FLUSHALL");
    }
    tenure.mutex("a").try_acquire().await.expect_err("a majority is silent");

    let info = text(&servers[0], "INFO server");
    let run_id = &info.split_once("run_id:").unwrap().1[..40];
    let mut in_scripts = commands.filter(|command| command.contains(" lua] "));
    let first =
        in_scripts.find(|command| command.contains("\"INFO\"") || command.contains("\"SET\"")).unwrap();
    assert!(first.contains(&format!("\"SET\" \"tenure:voter\" \"{run_id}:")), "{first}");
}

/// Redis 7.4 and later evicts scripts that `EVAL` loaded, once other applications have sent 500 more.
#[tokio::test]
async fn scripts_are_loaded_so_that_they_are_not_evicted() {
    let (server, redis) = start().await;
    redis.granted(&acquire_request("a", 1, READER)).await;
    redis.kept(&acquire_request("a", 1, READER)).await;
    let mut other = server.raw(0).unwrap();
    for number in 0..600 {
        other.demand(&["EVAL", &format!("return {number}"), "0"]).unwrap();
    }
    assert!(text(&server, "INFO commandstats").contains("cmdstat_script"), "no script was loaded");
    run(&server, "CONFIG RESETSTAT");
    redis.granted(&acquire_request("a", 2, READER)).await;
    redis.kept(&acquire_request("a", 2, READER)).await;
    assert!(!text(&server, "INFO commandstats").contains("cmdstat_eval:"));
}

#[tokio::test]
async fn the_connections_of_a_client_are_opened_concurrently() {
    let server = server(&[]);
    let both = Arc::new(tokio::sync::Barrier::new(2));
    let dial = move |host: String, port| {
        let both = both.clone();
        async move {
            both.wait().await;
            TcpStream::connect((host, port)).await
        }
    };
    open(patient(&url(&server)).dialer(dial)).await.unwrap();
}

/// Only the server's own reply means that it is loading its data.
#[tokio::test]
async fn an_error_that_merely_mentions_loading_is_not_retried() {
    let server = server(&[]);
    let calls = Arc::new(AtomicUsize::new(0));
    let counted = calls.clone();
    let dial = move |_host, _port| {
        let is_retry = counted.fetch_add(1, Ordering::SeqCst) >= 2;
        let what = if is_retry { "retried" } else { "no route to LOADING-DOCK" };
        async move { Err::<TcpStream, _>(std::io::Error::other(what)) }
    };
    let error = open(patient(&url(&server)).dialer(dial)).await.unwrap_err();
    assert_error(&error, ErrorKind::Unavailable, "LOADING-DOCK");
}

#[tokio::test]
async fn a_connect_waits_while_the_server_loads_its_data() {
    static REFUSALS: AtomicUsize = AtomicUsize::new(0);
    let server = server(&[]);
    let loading: Rewrite = |reply| {
        let is_refused = reply.starts_with(">3") && REFUSALS.fetch_add(1, Ordering::SeqCst) < 2;
        Some(
            if is_refused { "-LOADING Redis is loading the dataset in memory\r\n" } else { reply }.to_owned(),
        )
    };
    client(&format!("redis://{}?restart_wait=0", relay(&server, loading).await)).await;
    assert!(REFUSALS.load(Ordering::SeqCst) > 2);
}
