//! Locks and run records are durable even if the application's URL or role turns `synchronous_commit` off.

use std::time::Duration;

use super::with_schema;
use crate::support::connect;

const HOUR: Duration = Duration::from_secs(3600);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_an_asynchronous_commit_is_overridden() {
    let server = with_schema().await;
    server.sql(
        "create table commits (setting text); create function record_commit() returns trigger language plpgsql as \
         $$ begin insert into commits values (current_setting('synchronous_commit')); return null; end $$",
    );
    // A deferred trigger runs during the commit, after the functions have returned.
    for table in ["keys", "notes", "session_holds", "session_notes"] {
        server.sql(&format!(
            "create constraint trigger record_commit after insert or update on tenure.{table} initially deferred \
             for each row execute function record_commit()"
        ));
    }
    for hold in ["", "&hold=session"] {
        for (inherited, used) in [("off", "on"), ("remote_apply", "remote_apply")] {
            let options = format!("options=-c%20synchronous_commit%3D{inherited}");
            let tenure = connect(format!("{}?timeout=60s&{options}{hold}", server.url())).await;
            let lease = tenure.mutex("k").ttl(HOUR).acquire().await.unwrap();
            lease.extend(HOUR * 2).await.unwrap();
            let _ = lease.release().await.unwrap();
            let run = tenure.once(inherited).tick("1").begin().await.unwrap().into_run().unwrap();
            let _ = run.succeed().await.unwrap();
            assert_eq!(
                server.sql("select distinct setting from commits"),
                [[Some(used.to_owned())]],
                "{hold}"
            );
            server.sql("delete from commits");
        }
    }
}
