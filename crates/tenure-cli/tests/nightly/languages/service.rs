//! The Rust service of the [story](crate::story) and of the [deployment](crate::deployment). The test binary runs it if
//! `TENURE_TEST_REPLICA` is set.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use futures_util::future::join_all;
use tenure::{JobHandle, JobRun, Leadership, Tenure};
use tokio::signal::unix::{SignalKind, signal};

#[tokio::main]
pub(crate) async fn serve(replica: String) {
    tracing_subscriber::fmt().with_writer(io::stderr).init();
    let mut terminated = signal(SignalKind::terminate()).unwrap();
    let tenure = tenure::connect(&std::env::var("TENURE_URL").unwrap()).await.unwrap();
    let handles = if std::env::var_os("TENURE_TEST_DEPLOYMENT").is_some() {
        start_for_deployment(&tenure, replica)
    } else {
        let job = tenure.once("report").schedule("* * * * *").max_hold(Duration::from_secs(8));
        vec![job.start(async move |run| report(&replica, &run).await).unwrap()]
    };
    terminated.recv().await;
    join_all(handles.iter().map(JobHandle::stop)).await;
    tenure.close().await.unwrap();
}

fn start_for_deployment(tenure: &Tenure, replica: String) -> Vec<JobHandle> {
    let catch_up = Duration::from_secs(if replica == "0" { 7200 } else { 300 });
    let nightly =
        tenure.once("nightly").daily_at("02:00 UTC").catch_up(catch_up).ttl(Duration::from_secs(10));
    let name = replica.clone();
    vec![
        nightly.start(async move |run| work_for_long(&name, &run).await).unwrap(),
        tenure
            .election("outbox")
            .start("", async move |leadership| send(&replica, &leadership).await)
            .unwrap(),
    ]
}

fn append(log: &str, line: &str) -> io::Result<()> {
    File::options().append(true).create(true).open(log)?.write_all(format!("{line}\n").as_bytes())
}

fn note(log: &str, replica: &str, run: &JobRun) -> io::Result<()> {
    let time = run.scheduled_at().unwrap().system_time().duration_since(UNIX_EPOCH).unwrap().as_secs();
    append(log, &format!("{replica} {} {time}", run.token()))
}

async fn report(replica: &str, run: &JobRun) -> io::Result<()> {
    let behavior = std::fs::read_to_string("behavior")?;
    note("started", replica, run)?;
    match behavior.as_str() {
        "fail" => return Err(io::Error::other("secret")),
        "panic" => panic!("secret"),
        "hang" => std::future::pending().await,
        _ => {}
    }
    end_of_pause().await;
    note("finished", replica, run)
}

async fn end_of_pause() {
    while Path::new("pause").exists() {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn work_for_long(replica: &str, run: &JobRun) -> io::Result<()> {
    note("started", replica, run)?;
    tokio::select! {
        () = end_of_pause() => note("finished", replica, run)?,
        () = run.stopping() => run.hand_back(),
    }
    Ok(())
}

async fn send(replica: &str, leadership: &Leadership) -> io::Result<()> {
    while !leadership.is_stopping() {
        let number: u32 = std::fs::read_to_string("unsent")?.parse().unwrap();
        append("sent", &format!("{replica} {number}"))?;
        tokio::time::sleep(Duration::from_millis(300)).await;
        std::fs::write("unsent", (number + 1).to_string())?;
    }
    Ok(())
}
