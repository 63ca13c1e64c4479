//! The Rust service of the [story](crate::story). The test binary runs it if `TENURE_TEST_REPLICA` is set.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use tenure::JobRun;
use tokio::signal::unix::{SignalKind, signal};

#[tokio::main]
pub(crate) async fn serve(replica: String) {
    tracing_subscriber::fmt().with_writer(io::stderr).init();
    let mut terminated = signal(SignalKind::terminate()).unwrap();
    let tenure = tenure::connect(&std::env::var("TENURE_URL").unwrap()).await.unwrap();
    let job = tenure.once("report").schedule("* * * * *").max_hold(Duration::from_secs(8));
    let handle = job.start(async move |run: JobRun| report(&replica, &run).await).unwrap();
    terminated.recv().await;
    handle.stop().await;
    tenure.close().await.unwrap();
}

async fn report(replica: &str, run: &JobRun) -> io::Result<()> {
    let time = run.scheduled_at().unwrap().system_time().duration_since(UNIX_EPOCH).unwrap().as_secs();
    let line = format!("{replica} {} {time}\n", run.token());
    let note = |log| File::options().append(true).create(true).open(log)?.write_all(line.as_bytes());
    let behavior = std::fs::read_to_string("behavior")?;
    note("started")?;
    match behavior.as_str() {
        "fail" => return Err(io::Error::other("secret")),
        "panic" => panic!("secret"),
        "hang" => std::future::pending().await,
        _ => {}
    }
    while Path::new("pause").exists() {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    note("finished")
}
