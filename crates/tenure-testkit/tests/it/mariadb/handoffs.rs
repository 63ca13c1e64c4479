//! What a waiter writes while it polls, and when it accepts a handoff.

use tenure::Key;
use tenure::engine::{AcquireRequest, Answer, Mode, Owner, Wake, Woken};

use super::*;
use crate::support::{acquiring, in_time};

const HOUR: Duration = Duration::from_secs(3600);

fn counter(server: &MariadbServer, name: &str) -> u64 {
    server.sql(&format!("show global status like '{name}'"))[0][1].as_ref().unwrap().parse().unwrap()
}

/// Joins the queue of the key `k` without the core, so that nothing refreshes the entry.
async fn join_queue(server: &MariadbServer, tenure: &Tenure) -> Wake {
    let request =
        AcquireRequest::new(Key::new("k").unwrap(), Owner::from_id(2), Mode::Exclusive, HOUR).with_join(true);
    let Answer::Busy(busy) = tenure.engine().acquire(&request).await.unwrap() else {
        panic!("the key is free")
    };
    server.sql("update tenure_places set deadline_us = deadline_us + 3600000000");
    busy.wake
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn polls_write_nothing_and_a_handoff_takes_three_commits() {
    let server = with_schema(MariadbOptions::default()).await;
    let tenure = tenure(&server).await;
    let lease = tenure.mutex("k").ttl(HOUR).acquire().await.unwrap();
    let commits = counter(&server, "Com_commit");
    let waiter = tokio::spawn(join_queue(&server, &tenure).await);

    // The polls continue although every row is locked.
    let mut other = client(&server).await.unwrap();
    other.execute("begin; select 1 from tenure_keys, tenure_holds, tenure_places for update").await.unwrap();
    let calls = counter(&server, "Com_call_procedure");
    in_time(async {
        while counter(&server, "Com_call_procedure") < calls + 10 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
    other.execute("rollback").await.unwrap();
    assert_eq!(counter(&server, "Com_commit") - commits, 1, "only the join has committed");

    let _ = lease.release().await.unwrap();
    let Woken::Granted(grant) = in_time(waiter).await.unwrap() else { panic!("no token was returned") };
    assert_eq!(counter(&server, "Com_commit") - commits, 3);
    assert_eq!(grant.ttl, HOUR);
    assert_eq!(server.value("select raw from tenure_holds"), Some(grant.raw.to_string()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_poll_alone_grants_nothing() {
    let server = with_schema(MariadbOptions::default()).await;
    let tenure = tenure(&server).await;
    let lease = tenure.mutex("k").ttl(HOUR).acquire().await.unwrap();
    let wakeup = join_queue(&server, &tenure).await;
    server.sql("delete from tenure_places");
    assert_eq!(in_time(wakeup).await, Woken::Ask, "the entry is gone without a handoff");

    let wakeup = join_queue(&server, &tenure).await;
    let _ = lease.release().await.unwrap();
    server.sql("update tenure_holds set until_us = until_us + 7200000000");
    assert_eq!(
        in_time(wakeup).await,
        Woken::Ask,
        "the renewal has written nothing, so it has flushed nothing"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiter_is_served_without_the_procedure_for_polls() {
    let server = with_schema(MariadbOptions::default()).await;
    server.sql("drop procedure tenure_poll");
    let holder = tenure(&server).await;
    let lease = holder.mutex("k").ttl(HOUR).acquire().await.unwrap();
    let token = lease.token();
    let waiter = acquiring(tenure(&server).await.mutex("k").ttl(HOUR));
    in_time(async {
        while server.sql("select 1 from tenure_places").is_empty() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
    let _ = lease.release().await.unwrap();
    assert!(in_time(waiter).await.unwrap().token() > token);
}

/// Clients of commit 7c6409b reject any other number.
#[tokio::test]
async fn the_reply_to_a_renewal_has_six_fields() {
    let (server, mut connection) = prepared().await;
    send(&mut connection, &[claim("k", 1, ALONE, true), claim("k", 2, ALONE, true)]).await.unwrap();
    for owner in 1..=3 {
        let request = format!("concat('{:010}{:019}', x'{owner:032x}', '0001k')", 1, 3600 * SECOND);
        let reply = server.value(&format!("call tenure_renew({request})")).unwrap();
        assert_eq!(reply.split(',').count(), 6, "{reply}");
    }
}
