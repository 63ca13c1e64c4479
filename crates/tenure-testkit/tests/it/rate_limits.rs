//! Rate limits on every engine that has them. Periods are long, so that no result depends on the machine's speed.

mod backlog;
mod sql;

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tenure::engine::{RateRequest, RateTake};
use tenure::{ErrorKind, Key, Tenure};
use tenure_lab::patience::{HANG, until};
use tenure_testkit::harness::{
    EtcdHarness, Harness, MemoryHarness, MysqlHarness, PostgresHarness, PostgresSessionHarness, RedisHarness,
    SqliteHarness,
};

use crate::support::{connect, in_time, take_a_turn};

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3600);

/// The count per hour, the burst, the cost, the remaining units, and the minutes to wait if the take is denied.
type Step = (u64, u32, u32, u32, Option<u64>);

const CASES: &[(&str, &[Step])] = &[
    ("the burst is exact", &[(1, 2, 1, 1, None), (1, 2, 1, 0, None), (1, 2, 1, 0, Some(60))]),
    ("a denial takes nothing", &[(1, 5, 3, 2, None), (1, 5, 4, 2, Some(120)), (1, 5, 2, 0, None)]),
    ("a higher rate applies at once", &[(1, 1, 1, 0, None), (6, 1, 1, 0, Some(10))]),
    ("a higher burst applies at once", &[(1, 1, 1, 0, None), (1, 3, 2, 0, None), (1, 3, 1, 0, Some(60))]),
    ("a lower rate waits only until the name is idle", &[(6, 1, 1, 0, None), (1, 1, 1, 0, Some(10))]),
    ("a lower burst counts the units in use", &[(1, 9, 4, 5, None), (1, 2, 1, 0, Some(180))]),
    ("the longest burst", &[(1, 1250, 1250, 0, None), (1, 1250, 1250, 0, Some(75_000))]),
    ("the largest burst", &[(3_600_000_000, u32::MAX, u32::MAX, 0, None)]),
    ("{names} are 'text' %_\\ \u{e4}", &[(1, 1, 1, 0, None), (1, 1, 1, 0, Some(60))]),
    ("case", &[(1, 1, 1, 0, None)]),
    ("CASE", &[(1, 1, 1, 0, None)]),
];

fn with_parameter(harness: &dyn Harness, parameter: &str) -> String {
    let url = harness.client_url().unwrap();
    format!("{url}{}{parameter}", if url.contains('?') { '&' } else { '?' })
}

/// Tries the only unit of each of `names` limits concurrently.
async fn count_allowed(tenure: &Tenure, prefix: &str, names: u32) -> usize {
    let tries = (0..names).map(async |user| {
        tenure.rate_limit(format!("{prefix}/{user}"), 1, HOUR).try_take(1).await.unwrap().is_allowed()
    });
    join_all(tries).await.into_iter().filter(|is_allowed| *is_allowed).count()
}

async fn the_table_holds(tenure: &Tenure) {
    for (name, steps) in CASES {
        let begun = Instant::now();
        for step @ (count, burst, cost, remaining, minutes) in *steps {
            let decision = tenure.rate_limit(name, *count, HOUR).burst(*burst).try_take(*cost).await.unwrap();
            let longest = SECOND * 60 * u32::try_from(minutes.unwrap_or(0)).unwrap();
            let expected = longest.saturating_sub(begun.elapsed() + SECOND)..=longest;
            assert_eq!(
                (decision.is_allowed(), decision.remaining()),
                (minutes.is_none(), *remaining),
                "{name}"
            );
            assert!(expected.contains(&decision.retry_after()), "{name}: {step:?}: {decision:?}");
        }
    }
}

/// The takes of one request are decided at one time, so every store must give exactly the same replies.
async fn the_arithmetic_is_that_of_the_memory_engine(tenure: &Tenure) {
    let model = connect("memory:").await;
    let random = &mut StdRng::seed_from_u64(69);
    for _ in 0..30 {
        let settings: Vec<(u64, u32)> =
            (0..3).map(|_| (random.random_range(1000..50_000), random.random_range(1..8))).collect();
        let takes = (0..60).map(|_| {
            let (nanos, burst) = settings[random.random_range(0..settings.len())];
            let mut take = RateTake::default();
            (take.interval, take.burst) = (Duration::from_nanos(nanos), burst);
            take.cost = random.random_range(1..=burst);
            take.max_delay = Duration::from_micros(random.random_range(0..3000));
            take
        });
        let mut request = RateRequest::new(Key::new("random").unwrap(), takes.collect());
        request.reset = true;
        let expected = model.engine().rate_limit(&request).await.unwrap();
        assert_eq!(tenure.engine().rate_limit(&request).await.unwrap(), expected, "{request:?}");
    }
}

async fn a_reset_frees_the_units_and_no_lock(tenure: &Tenure) {
    let _lease = tenure.mutex("shared").ttl(HOUR).acquire().await.unwrap();
    let limit = tenure.rate_limit("shared", 1, HOUR);
    for _ in 0..2 {
        assert!(limit.try_take(1).await.unwrap().is_allowed());
        assert!(!limit.try_take(1).await.unwrap().is_allowed());
        limit.reset().await.unwrap();
    }
    assert_eq!(tenure.inspect("shared").await.unwrap().holders.len(), 1);
    assert_eq!(tenure.prune(HOUR).await.map(|pruned| pruned.records).ok(), Some(0));
}

async fn twenty_clients_stay_within_the_bound(harness: &dyn Harness) {
    let mut clients = Vec::new();
    for _ in 0..20 {
        clients.push(harness.tenure().await);
    }
    let tries = clients.iter().flat_map(|tenure| [tenure; 5]).map(async |tenure| {
        tenure.rate_limit("tries", 1, HOUR).burst(37).try_take(1).await.unwrap().is_allowed()
    });
    assert_eq!(join_all(tries).await.into_iter().filter(|is_allowed| *is_allowed).count(), 37);

    // Half of the clients have an older, lower setting.
    let begun = Instant::now();
    let waits = clients.iter().zip([200, 150].repeat(10)).flat_map(|client| [client; 5]);
    let mut times = in_time(join_all(waits.map(async |(tenure, count)| {
        tenure.rate_limit("waits", count, SECOND).burst(5).take(1).await.unwrap();
        begun.elapsed()
    })))
    .await;
    times.sort();
    for (count, time) in (1..).zip(times) {
        assert!(f64::from(count) <= 5.0 + 200.0 * time.as_secs_f64(), "{count} grants within {time:?}");
    }
}

macro_rules! on_every_engine {
    ($($name:ident: $harness:expr,)*) => {$(
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn $name() {
            let harness = $harness;
            let tenure = harness.tenure().await;
            the_table_holds(&tenure).await;
            the_arithmetic_is_that_of_the_memory_engine(&tenure).await;
            a_reset_frees_the_units_and_no_lock(&tenure).await;
            twenty_clients_stay_within_the_bound(&harness).await;
        }
    )*};
}

on_every_engine! {
    memory: MemoryHarness::default(),
    sqlite: SqliteHarness::default(),
    redis: RedisHarness::plain(),
    redis_with_a_login_and_a_prefix: RedisHarness::dressed(),
    cluster: RedisHarness::cluster(),
    postgres: PostgresHarness::plain(),
    postgres_behind_a_pooler: PostgresHarness::pooled(),
    postgres_session: PostgresSessionHarness::plain(),
    mysql: MysqlHarness::plain(),
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_engine_names_those_that_have_rate_limits() {
    let harness = EtcdHarness::plain();
    let error = harness.tenure().await.rate_limit("k", 1, HOUR).take(1).await.unwrap_err();
    assert!(error.kind() == ErrorKind::Unsupported && error.to_string().contains("use Redis"), "{error}");
}

async fn only_rate_limits_need_init(url: &str) {
    let tenure = connect(url).await;
    take_a_turn(tenure.mutex("k")).await;
    tenure.prune(HOUR).await.unwrap();
    let limit = tenure.rate_limit("k", 1, HOUR);
    let error = limit.try_take(1).await.unwrap_err();
    assert!(error.kind() == ErrorKind::Unsupported && error.to_string().contains("init"), "{error}");
    tenure::init(url).await.unwrap();
    assert!(limit.try_take(1).await.unwrap().is_allowed());
}

async fn a_prune_deletes_only_idle_names(tenure: &Tenure) {
    let busy = tenure.rate_limit("busy", 1, HOUR);
    busy.take(1).await.unwrap();
    tenure.rate_limit("idle", 10, SECOND).take(1).await.unwrap();
    until("the idle name is pruned", HANG, async || tenure.prune(HOUR).await.unwrap().keys == 1).await;
    assert!(!busy.try_take(1).await.unwrap().is_allowed());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn postgres_gets_its_table_from_init() {
    let harness = PostgresHarness::plain();
    harness.server().spoil();
    harness.sql("drop function tenure.tenure_rate_limit; drop table tenure.tenure_rates");
    only_rate_limits_need_init(&harness.server().url()).await;
    a_prune_deletes_only_idle_names(&harness.tenure().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mysql_gets_its_table_from_init() {
    let harness = MysqlHarness::plain();
    harness.server().spoil();
    harness.server().sql("drop procedure tenure_rate_limit; drop table tenure_rates");
    only_rate_limits_need_init(&harness.server().url()).await;
    a_prune_deletes_only_idle_names(&harness.tenure().await).await;
}

#[tokio::test]
async fn a_lone_waiter_needs_one_request() {
    let harness = RedisHarness::plain();
    let tenure = connect(with_parameter(&harness, "timeout=60s")).await;
    let proxy = harness.faults().unwrap().line();
    proxy.delay(tenure_lab::proxy::Direction::Reply, SECOND / 100);
    let limit = tenure.rate_limit("k", 20, SECOND);
    limit.take_within(1, Duration::ZERO).await.unwrap();
    harness.command(&["CONFIG", "RESETSTAT"]);
    for _ in 0..10 {
        limit.take(1).await.unwrap();
    }
    let stats = harness.command(&["INFO", "commandstats"]).text().unwrap();
    assert!(stats.contains("cmdstat_evalsha:calls=10,"), "{stats:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_name_disappears_from_redis() {
    let harness = RedisHarness::plain();
    harness.tenure().await.rate_limit("k", 1, SECOND).take(1).await.unwrap();
    let is_stored = || harness.all_keys().iter().any(|key| key.ends_with("{k}:rate"));
    assert!(is_stored());
    until("the key has expired", HANG, async || !is_stored()).await;
}
