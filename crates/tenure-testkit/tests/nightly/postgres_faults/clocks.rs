//! Wrong client clocks, and changes of the server's time zone.

use super::*;

with_each_hold! {
    clients_an_hour_off_exclude_each_other,
    a_client_an_hour_off_learns_of_its_loss,
    daylight_saving_time_changes_no_ttl
}

const TTL: Duration = Duration::from_secs(2);

/// The Unix times half a minute before daylight saving time begins and ends in Europe.
const CHANGES: [i64; 2] = [1_806_195_570, 1_824_944_370];

fn folder() -> TempDir {
    tempfile::Builder::new().prefix("tenure-clock-").tempdir().unwrap()
}

/// The clocks of the clients are an hour ahead and an hour behind.
async fn clients_an_hour_off_exclude_each_other(hold: Hold) {
    let Some(server) = server_with(PostgresServer::clock_missing()) else { return };
    let folder = folder();
    let url = hold.url(&server);
    let workers = [0, 3600, -3600, 3600, -3600].map(|ahead| worker("counter", &url, folder.path(), ahead));
    let begun = Instant::now();
    let enough = |done: &[usize]| {
        begun.elapsed() >= Duration::from_secs(2) && done.len() == 5 && done.iter().sum::<usize>() > 50
    };
    add_until(enough, workers.into(), folder.path());
}

/// A holder whose clock is an hour off learns of its loss while its lease is valid.
async fn a_client_an_hour_off_learns_of_its_loss(hold: Hold) {
    let Some(server) = server_with(PostgresServer::clock_missing()) else { return };
    let take_away = match hold {
        Hold::Rows => "update tenure.keys set owner = null, until = 0 where key = 'clock/worker'",
        Hold::Session => {
            "select pg_terminate_backend(pid) from tenure.session_holds where key = 'clock/worker'"
        }
    };
    for ahead in [3600, -3600] {
        let folder = folder();
        let mut worker = worker("watch", &hold.url(&server), folder.path(), ahead);
        until("it holds", Duration::from_secs(10), async || folder.path().join("held").exists()).await;
        // The lease is renewed for longer than its TTL.
        std::thread::sleep(Duration::from_millis(2500));
        assert!(worker.ended().unwrap().is_none(), "lost for no reason");
        server.sql(take_away);
        until("it learns of it", Duration::from_secs(5), async || worker.ended().unwrap().is_some()).await;
        let status = worker.ended().unwrap().expect("it ended");
        let log = std::fs::read_to_string(folder.path().join("log")).unwrap();
        assert!(status.success() && log.contains("lost in time"), "{status}: {log}");
    }
}

/// The start and the end of daylight saving time in the server's time zone change no TTL.
async fn daylight_saving_time_changes_no_ttl(hold: Hold) {
    let options = PostgresOptions { own_clock: true, ..PostgresOptions::default() };
    let Some(server) = server(options) else { return };
    server.sql(&format!("alter database {} set timezone = 'Europe/Berlin'", server.database()));
    for change in CHANGES {
        // The offset is counted from the machine's clock.
        let real = i64::try_from(UNIX_EPOCH.elapsed().unwrap().as_secs()).unwrap();
        server.step_clock(change + 28 - real).unwrap();
        let offset = || {
            let clocks = "(now() at time zone 'Europe/Berlin') - (now() at time zone 'UTC')";
            server.value(&format!("select ({clocks})::text")).unwrap()
        };
        let before = offset();
        let one = hold.connect(&server).await;
        let other = hold.connect(&server).await;
        let lease = one.mutex("zone").ttl(TTL).acquire().await.unwrap();
        let begun = Instant::now();
        while begun.elapsed() < Duration::from_secs(5) {
            assert!(lease.is_held(), "lost after {:?}", begun.elapsed());
            assert!(other.mutex("zone").ttl(TTL).try_acquire().await.unwrap().is_none());
            let left = other.inspect("zone").await.unwrap().holders[0].remaining;
            assert!(left <= TTL && left > TTL / 4, "{left:?}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        assert_ne!(offset(), before, "the change was not met");
        let token = lease.token();
        let _ = lease.release().await.unwrap();
        settle().await;
        assert!(in_time(take_a_turn(other.mutex("zone").ttl(TTL))).await > token);
    }
}
