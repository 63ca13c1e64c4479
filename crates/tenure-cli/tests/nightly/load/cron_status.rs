//! The server of `tenure cron`, with many jobs and a distant store.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use rustix::process::Signal;
use tenure_lab::patience::check_bound;
use tenure_lab::proxy::{Direction, Opaque, Proxy};

use crate::support::http::{address_after, request};
use crate::support::{Launch, Setup, tenure};

const JOBS: usize = 300;
const SCHEDULE: &str = "0 0 29 2 *";

#[tokio::main(flavor = "current_thread")]
async fn run_jobs(url: &str) -> tenure::Result<()> {
    let client = tenure::connect(url).await?;
    let job =
        |number| client.once(format!("shop/{number}")).schedule(SCHEDULE).catch_up(Duration::from_secs(300));
    let jobs: Vec<_> = (0..JOBS).map(|number| job(number).force(true)).collect();
    try_join_all(jobs.iter().map(|job| job.run(async |_| Ok::<_, ()>(())))).await?;
    client.close().await
}

#[test]
fn the_metrics_of_three_hundred_jobs_on_a_store_20_ms_away_take_less_than_2_s() {
    let setup = Setup::new();
    let stores = setup.stores();
    let zookeeper = format!("zk://{}/cron-status?timeout=60s", stores.zookeeper.address());
    let urls: [(String, SocketAddr); 5] = [
        (setup.url(), setup.server.address()),
        (setup.with_test_prefix(&stores.postgres.url()), stores.postgres.address()),
        (setup.with_test_prefix(&stores.mariadb.url()), stores.mariadb.address()),
        (setup.with_test_prefix(&format!("etcd://{}", stores.etcd.address())), stores.etcd.address()),
        (zookeeper, stores.zookeeper.address()),
    ];
    // The first job takes the only slot, so that no attempt competes with the server.
    let jobs = (0..JOBS).map(|number| format!("# tenure: shop/{number}\n{SCHEDULE} true\n"));
    let first = "CRON_TZ=UTC\n# tenure: shop/first\n* * * * * echo > started; sleep 600\n";
    setup.write("crontab", jobs.fold(first.to_owned(), |file, job| file + &job));
    for (url, server) in urls {
        run_jobs(&url).unwrap();
        let proxy = Proxy::start(server, Opaque).unwrap();
        proxy.delay(Direction::Reply, Duration::from_millis(20));
        let distant = url.replace(&server.to_string(), &proxy.address().to_string());
        assert_ne!(distant, url);
        let mut runner = tenure(&["cron", "--max-jobs=1", "--listen=127.0.0.1:0", "--engine", &distant]);
        let runner = runner.arg("crontab").current_dir(setup.file(".")).launch();
        let address = address_after(&runner, "listening on http://");
        setup.until_written("started");
        setup.remove(&["started"]);

        let begun = Instant::now();
        let (status, metrics) = request(&address, "GET /metrics");
        let took = begun.elapsed();
        println!("{}: {took:?}", url.split(':').next().unwrap());
        let is_well = |line: &&str| line.starts_with("tenure_job_failed{") && line.ends_with(" 0");
        assert_eq!((status, metrics.lines().filter(is_well).count()), (200, JOBS + 1));
        check_bound(took, Duration::from_secs(2));
        runner.end_by(Signal::QUIT).exits(0);
    }
}
