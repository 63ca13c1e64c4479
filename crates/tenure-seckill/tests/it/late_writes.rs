//! A write that outlasts its timeout must not create an order for a buyer who was told `sold-out`.

use futures_util::future::join_all;
use tenure_lab::proxy::Kind;

use crate::support::TestDatabase;
use crate::support::late_writes::{KEY, Scene};

/// The node takes the proxy for a pooler, so on PostgreSQL too its orders end with a separate commit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_commit_that_arrives_after_its_timeout_does_not_contradict_sold_out() {
    let check = async |database: TestDatabase| {
        let (proxy, url) = database.proxy();
        let scene = Scene::new(database, &url).await;
        let mut writer = None;
        let trap = proxy.trap(move |kind, message| {
            if kind == Kind::Request && message.holds(KEY) {
                writer = Some(message.connection);
            }
            kind == Kind::Request && writer == Some(message.connection) && message.holds("commit")
        });
        scene.deliver_late(trap).await;
    };
    join_all(TestDatabase::production().map(check)).await;
}
