//! A subscriber that blocks. The client has its own threads, so the subscriber is global, and needs its own program.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tenure::LossCause;
use tenure_lab::patience::{HANG, until};
use tenure_lab::server::PostgresServer;
use tokio::time::timeout;
use tracing::Level;

const HOUR: Duration = Duration::from_secs(3600);

static IS_BLOCKED: AtomicBool = AtomicBool::new(false);

fn block_forever() -> std::io::Sink {
    IS_BLOCKED.store(true, Ordering::SeqCst);
    // The test's own thread must still be able to fail.
    while std::thread::current().name().is_some_and(|name| name.starts_with("tenure-")) {
        std::thread::park();
    }
    std::io::sink()
}

#[tokio::test]
async fn holders_learn_of_losses_while_the_log_is_blocked() {
    let server = PostgresServer::start(Default::default()).unwrap();
    tenure::init(server.url() + "?timeout=60s").await.unwrap();
    let sessions = tenure::connect(server.url() + "?hold=session&timeout=60s").await.unwrap();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("locks");
    let sqlite = tenure::connect(format!("sqlite:{}", file.display())).await.unwrap();
    let in_session = sessions.mutex("k").ttl(HOUR).acquire().await.unwrap();
    let in_file = sqlite.mutex("k").ttl(HOUR).acquire().await.unwrap();
    tracing_subscriber::fmt().with_max_level(Level::WARN).with_writer(block_forever).init();

    server.kill_connections();
    assert_eq!(timeout(HANG, in_session.lost()).await, Ok(LossCause::Taken));
    until("the loss is logged", HANG, async || IS_BLOCKED.load(Ordering::SeqCst)).await;

    for suffix in ["", "-wal", "-shm"] {
        std::fs::remove_file(format!("{}{suffix}", file.display())).unwrap();
    }
    assert!(timeout(HANG, in_file.extend(HOUR)).await.unwrap().unwrap_err().is_lost());
}
