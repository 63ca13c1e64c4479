//! Which commits are flushed, and when a handoff is announced.

use super::*;

/// Starts a server that records the commit mode of every transaction that changes a lock or a queue. Its queue entries
/// last for their whole TTL, and its functions count as current.
async fn recording() -> (PgConnection, PostgresServer) {
    let (to, server) = prepared().await;
    server.sql(
        "create table commits (setting text); create function record_commit() returns trigger language plpgsql as \
         $$ begin insert into commits values (current_setting('synchronous_commit')); return null; end $$; \
         create or replace function tenure.short(term bigint) returns bigint language sql as \
         '/* tenure revision 1000 */ select term'",
    );
    for table in ["keys", "holds", "places"] {
        server.sql(&format!(
            "create constraint trigger record_commit after insert or update or delete on tenure.{table} \
             initially deferred for each row execute function record_commit()"
        ));
    }
    (to, server)
}

async fn is_flushed<T>(server: &PostgresServer, call: impl Future<Output = T>) -> bool {
    server.sql("delete from commits");
    call.await;
    let settings = server.sql("select distinct setting from commits");
    assert_eq!(settings.len(), 1, "{settings:?}");
    settings[0][0].as_deref() != Some("off")
}

fn deferring_release(key: &str, owner: u8) -> Request {
    Request { joins: true, ..release(key, owner) }
}

#[tokio::test]
async fn joining_refreshing_and_leaving_a_queue_are_not_flushed() {
    let (to, server) = &mut recording().await;
    assert!(is_flushed(server, send(to, &[claim("a", 1), shared(claim("b", 1))])).await);
    assert!(!is_flushed(server, send(to, &[join("a", 2), join("b", 2)])).await);
    assert!(!is_flushed(server, alone(to, join("a", 3))).await);
    assert!(!is_flushed(server, renew(to, &[("a", 2, LONG), ("a", 3, LONG), ("b", 2, LONG)])).await);
    assert!(!is_flushed(server, alone(to, release("a", 2))).await);
    assert!(is_flushed(server, alone(to, release("a", 1))).await, "a handoff");
    assert!(!is_flushed(server, one(to, release("b", 2))).await);
    assert!(is_flushed(server, alone(to, release("b", 1))).await, "the release of a shared lock");
}

#[tokio::test]
async fn one_grant_or_extension_flushes_its_whole_transaction() {
    let (to, server) = &mut recording().await;
    send(to, &[claim("a", 1), shared(claim("b", 1)), claim("c", 1)]).await;
    for other in [claim("new", 2), shared(claim("b", 2)), claim("c", 1), release("c", 1), claim("c", 2)] {
        assert!(is_flushed(server, send(to, &[join("a", 2), other.clone()])).await, "{other:?}");
    }
    for holder in [("a", 1, LONG), ("b", 1, LONG), ("c", 2, LONG)] {
        assert!(is_flushed(server, renew(to, &[("a", 2, LONG), holder])).await, "{holder:?}");
    }
    let transaction = async {
        execute(to, "begin").await;
        one(to, claim("d", 1)).await;
        one(to, join("a", 3)).await;
        renew(to, &[("a", 3, LONG)]).await;
        execute(to, "commit").await;
    };
    assert!(is_flushed(server, transaction).await);
}

#[tokio::test]
async fn a_waiters_request_is_flushed_if_it_admits_another_waiter() {
    let (to, server) = &mut recording().await;
    for (mode, in_mode) in [|request| request, |request| permits(request, 1, 1)].into_iter().enumerate() {
        let keys = ["join", "leave", "refresh"].map(|name| format!("{name}/{mode}"));
        for owner in 1..=3 {
            send(to, &keys.each_ref().map(|key| in_mode(join(key, owner)))).await;
        }
        server.sql("update tenure.keys set until = 1; update tenure.holds set until = 1");
        assert!(is_flushed(server, alone(to, in_mode(join(&keys[0], 4)))).await);
        assert!(is_flushed(server, alone(to, release(&keys[1], 3))).await);
        assert!(is_flushed(server, renew(to, &[(&keys[2], 3, LONG)])).await);
        for key in &keys {
            assert_eq!(look(to, key).await.0, [2], "{key}");
        }
    }
    // No holder expires here. The writer at the head leaves, which admits the reader behind it.
    for request in [shared(claim("rw", 1)), join("rw", 2), shared(join("rw", 3))] {
        one(to, request).await;
    }
    assert!(is_flushed(server, alone(to, release("rw", 2))).await);
}

/// Returns the keys of the handoffs that were announced since the last call.
async fn announced(server: &PostgresServer, listener: &mut PgListener) -> Vec<String> {
    server.sql("notify channel, 'end'");
    let mut keys = Vec::new();
    while let Some(key) = in_time(listener.recv()).await.unwrap().payload().splitn(5, ':').nth(4) {
        keys.push(key.to_owned());
    }
    keys
}

#[tokio::test]
async fn a_deferred_handoff_is_announced_once_and_only_while_a_committed_row_has_it() {
    let (to, server) = &mut recording().await;
    let mut listener = PgListener::connect(&server.url()).await.unwrap();
    listener.listen("channel").await.unwrap();
    let unusual = "a\"],\\:ü,";
    for key in [unusual, "gone", "immediate", "rolled back"] {
        one(to, claim(key, 1)).await;
        one(to, join(key, 2)).await;
    }
    for request in [claim("read", 1), shared(join("read", 2)), shared(join("read", 3))] {
        one(to, request).await;
    }
    send(to, &[unusual, "gone", "read"].map(|key| deferring_release(key, 1))).await;
    one(to, release("gone", 2)).await;
    one(to, release("immediate", 1)).await;
    execute(to, "begin").await;
    one(to, deferring_release("rolled back", 1)).await;
    execute(to, "rollback").await;
    assert_eq!(announced(server, &mut listener).await, ["immediate"]);
    send(to, &[]).await;
    assert_eq!(announced(server, &mut listener).await, [unusual, "read", "read"]);
    send(to, &[]).await;
    assert_eq!(announced(server, &mut listener).await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_notifies_in_a_transaction_that_is_not_flushed() {
    let (to, server) = &mut recording().await;
    server.sql(&format!("alter database {} set search_path = public, pg_catalog", server.database()));
    server.sql(
        "create table notifications (setting text); \
         create function public.pg_notify(channel text, payload text) returns void language sql as $$ \
             insert into notifications select current_setting('synchronous_commit') where channel = 'channel'; \
             select pg_catalog.pg_notify(channel, payload) $$",
    );
    for (key, parameters) in [("a", ""), ("b", "&connections=1")] {
        // A client on a busy machine can take the server for a pooler.
        let tenure = loop {
            let tenure = client(format!("{}?timeout=60s{parameters}", server.url())).await;
            if tenure.guarantees().wakes == tenure::engine::Wakes::Push {
                break tenure;
            }
        };
        let lease = tenure.mutex(key).ttl(Duration::from_secs(3600)).acquire().await.unwrap();
        one(to, join(key, 2)).await;
        assert!(is_flushed(server, lease.release()).await);
        assert_eq!(server.sql("delete from notifications returning setting"), [[Some("off".to_owned())]]);
    }
}

#[tokio::test]
async fn a_retry_that_waits_for_its_row_is_flushed_unless_it_only_refreshes() {
    let (to, server) = &mut recording().await;
    one(to, claim("a", 1)).await;
    one(to, join("a", 2)).await;
    let retry = |owner: u8| {
        let owner = format!("{owner:02x}").repeat(16);
        format!("select from tenure.renew_alone('', '{{a}}', array[decode('{owner}', 'hex')], '{{{LONG}}}')")
    };
    assert!(!is_flushed(server, execute(to, &retry(2))).await);
    assert!(is_flushed(server, execute(to, &retry(1))).await);
    one(to, join("a", 3)).await;
    server.sql("update tenure.keys set until = 0");
    assert!(is_flushed(server, execute(to, &retry(3))).await, "a handoff to another waiter");
}
