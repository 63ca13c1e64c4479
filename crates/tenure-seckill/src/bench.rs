//! `seckill bench`: the layers beside what the same servers do for the same work by hand, in turns within one run.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use axum::http::Method;
use clap::Args;
use hdrhistogram::Histogram;
use metrics_exporter_prometheus::PrometheusBuilder;
use redis::Client;
use serde_json::json;
use sqlx::AnyPool;
use tenure_seckill::admission::{Admission, Rules};
use tenure_seckill::books::{Books, Guard, Truth};
use tenure_seckill::cache::{Cache, RedisCache};
use tenure_seckill::http::{App, Secrets, router};
use tenure_seckill::now_ms;
use tenure_seckill::sale::{Basket, Line, Name, Sale, Wish};
use tenure_seckill::service::{Layers, Service};
use tokio::task::JoinSet;

use crate::Result;
use crate::client::{Http, micros, times};

/// How long each measurement takes, and how often each is made in turns.
const SPAN: Duration = Duration::from_secs(2);
const ROUNDS: usize = 3;
/// Requests in flight at a time.
const TASKS: usize = 256;
/// Scripts in one hand-written pipeline.
const IN_ONE_GO: usize = 64;
const CONNECTIONS: usize = 16;
const HERE: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// Measures.
#[derive(Args)]
pub(crate) struct Bench {
    /// The cache.
    #[arg(long, env = "SECKILL_CACHE", hide_env_values = true)]
    cache: String,

    /// The database.
    #[arg(long, env = "SECKILL_DB", hide_env_values = true)]
    db: String,
}

impl Bench {
    pub(crate) async fn run(self) -> Result<()> {
        let cache = Arc::new(RedisCache::connect(&self.cache).await?);
        let (mut library, mut by_hand) = (Vec::new(), Vec::new());
        for _ in 0..ROUNDS {
            let sale = sale();
            library.push(taken(&cache, &sale).await?);
            cache.forget(&sale.id).await?;
            by_hand.push(taken_by_hand(&self.cache, &cache, &sale).await?);
            cache.forget(&sale.id).await?;
        }
        let (library, by_hand) = (middle(library), middle(by_hand));

        let service = Service::new(Layers {
            admission: Admission::new(Rules::default()),
            cache: Some(cache.clone()),
            sold_out_for: Duration::from_millis(300),
            turns: None,
            books: Books::open(&self.db, Guard::Decrement, 24).await?,
            writers: (CONNECTIONS, 10_000),
            patience: Duration::from_secs(8),
        });
        let over_http = over_http(&service).await?;
        let orders = orders(&service, &self.db).await?;
        let report = json!({
            "v": 1, "kind": "seckill-bench",
            "taken_per_second": library, "taken_by_hand_per_second": by_hand, "taken_over_by_hand": library / by_hand,
            "http": over_http, "orders": orders,
        });
        println!("{report}");
        Ok(())
    }
}

fn middle(mut rates: Vec<f64>) -> f64 {
    rates.sort_by(f64::total_cmp);
    rates[rates.len() / 2]
}

fn name(text: String) -> Name {
    Name::try_from(text).unwrap_or_else(|error| unreachable!("{error}"))
}

fn sale() -> Sale {
    let id = name(format!("bench-{:x}", rand::random::<u64>()));
    Sale { id, opens_at: 0, closes_at: now_ms() + 3_600_000, most_per_order: 1, pay_within_ms: 3_600_000 }
}

fn units(quantity: u32) -> Basket {
    let line = Line { item: name("unit".to_owned()), quantity };
    Basket::try_from(vec![line]).unwrap_or_else(|error| unreachable!("{error}"))
}

fn wish(sale: &Sale, buyer: u64) -> Wish {
    let (buyer, request) = (name(format!("b{buyer}")), name("r".to_owned()));
    Wish { sale: sale.id.clone(), buyer, request, basket: units(1) }
}

fn plenty() -> Truth {
    Truth { available: [("unit".to_owned(), 1_000_000_000)].into(), ..Truth::default() }
}

/// Repeats `work` in many tasks, each with a clone of `needs`. Returns the rate per second.
async fn rate<N: Clone + Send + 'static, F: Future<Output = Result<u64>> + Send>(
    tasks: usize,
    needs: N,
    work: impl Fn(N, u64) -> F + Clone + Send + 'static,
) -> Result<f64> {
    let (next, begun) = (Arc::new(AtomicU64::new(0)), Instant::now());
    let mut all = JoinSet::new();
    for _ in 0..tasks {
        let (next, needs, work) = (next.clone(), needs.clone(), work.clone());
        all.spawn(async move {
            let mut done = 0;
            while begun.elapsed() < SPAN {
                done += work(needs.clone(), next.fetch_add(1, Ordering::Relaxed)).await?;
            }
            Result::Ok(done)
        });
    }
    let mut done = 0;
    while let Some(ended) = all.join_next().await {
        done += ended??;
    }
    Ok(done as f64 / begun.elapsed().as_secs_f64())
}

async fn taken(cache: &Arc<RedisCache>, sale: &Sale) -> Result<f64> {
    cache.load(sale, &plenty(), None).await?;
    rate(TASKS, (cache.clone(), sale.clone()), |(cache, sale), buyer| async move {
        cache.take(&wish(&sale, buyer)).await?;
        Ok(1)
    })
    .await
}

/// The same script with the same keys, in hand-written pipelines.
async fn taken_by_hand(url: &str, cache: &Arc<RedisCache>, sale: &Sale) -> Result<f64> {
    cache.load(sale, &plenty(), None).await?;
    let (script, names) = RedisCache::script(&sale.id);
    let client = Client::open(url)?;
    let mut connection = client.get_multiplexed_async_connection().await?;
    let digest: String = redis::cmd("SCRIPT").arg("LOAD").arg(script).query_async(&mut connection).await?;
    rate(4, (connection, digest, names), |(mut connection, digest, names), batch| async move {
        let mut all = redis::pipe();
        for one in 0..IN_ONE_GO as u64 {
            let buyer = format!("b{}", batch * IN_ONE_GO as u64 + one);
            all.cmd("EVALSHA").arg(&digest).arg(3).arg(&names).arg(buyer).arg("r").arg("unit").arg(1);
        }
        all.query_async::<Vec<String>>(&mut connection).await?;
        Ok(IN_ONE_GO as u64)
    })
    .await
}

/// Measures sold-out refusals and an empty handler, with the same client.
async fn over_http(service: &Service) -> Result<serde_json::Value> {
    let sale = sale();
    service.create(&sale, &units(1)).await?;
    service.buy(wish(&sale, 0), HERE).await.map_err(|refusal| refusal.code())?;
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}", listener.local_addr()?);
    let metrics = PrometheusBuilder::new().build_recorder().handle();
    let app =
        router(App { service: service.clone(), secrets: Secrets { buyers: None, admin: None }, metrics });
    let serving = tokio::spawn(async move {
        let _ = axum::serve(listener, app.into_make_service_with_connect_info::<SocketAddr>()).await;
    });
    let (http, one) = (Http::new(), Arc::new(json!([{ "item": "unit", "quantity": 1 }])));
    let (mut late, mut empty) = (Vec::new(), Vec::new());
    for _ in 0..ROUNDS {
        let orders = format!("{url}/sales/{}/orders", sale.id);
        for (rates, method, path) in
            [(&mut late, Method::POST, orders), (&mut empty, Method::GET, format!("{url}/health"))]
        {
            let needs = (http.clone(), one.clone(), method, path);
            let measuring = rate(64, needs, |(http, one, method, path), buyer| async move {
                let buyer = format!("late-{buyer}");
                let headers = [("x-buyer", buyer.as_str()), ("idempotency-key", "r")];
                http.send(method, &path, &headers, &one).await?;
                Ok(1)
            });
            rates.push(measuring.await?);
        }
    }
    serving.abort();
    let (late, empty) = (middle(late), middle(empty));
    Ok(json!({ "refused_per_second": late, "empty_per_second": empty, "over_empty": late / empty }))
}

/// Orders at half of what is possible, and commits of a single row at the same pace.
async fn orders(service: &Service, db: &str) -> Result<serde_json::Value> {
    let sale = sale();
    service.create(&sale, &units(1_000_000)).await?;
    let needs = (service.clone(), sale.clone());
    let peak = rate(CONNECTIONS * 2, needs, move |(service, sale), buyer| async move {
        Ok(u64::from(service.buy(wish(&sale, buyer), HERE).await.is_ok()))
    })
    .await?;
    let pool = AnyPool::connect(db).await?;
    let table = format!("seckill_bench_{:x}", rand::random::<u32>());
    let run = async |sql: String| sqlx::raw_sql(sqlx::AssertSqlSafe(sql)).execute(&pool).await.map(drop);
    run(format!("create table {table} (n bigint)")).await?;
    let insert = format!("insert into {table} (n) values (1)");
    let commits = at_pace(peak / 2.0, |_| {
        let (pool, insert) = (pool.clone(), insert.clone());
        async move { sqlx::raw_sql(sqlx::AssertSqlSafe(insert)).execute(&pool).await.is_ok() }
    })
    .await;
    run(format!("drop table {table}")).await?;
    let accepted = at_pace(peak / 2.0, |buyer| {
        let (service, wish) = (service.clone(), wish(&sale, buyer + 10_000_000));
        async move { service.buy(wish, HERE).await.is_ok() }
    })
    .await;
    let (order, commit) = (accepted.value_at_quantile(0.99), commits.value_at_quantile(0.99));
    Ok(json!({
        "peak_per_second": peak, "p50_us": accepted.value_at_quantile(0.5), "p99_us": order, "p999_us": accepted.value_at_quantile(0.999),
        "commit_p99_us": commit, "p99_over_commit": order as f64 / commit as f64,
    }))
}

/// Starts `work` at a fixed rate, whether earlier calls are done or not. Returns latencies from when each was due.
async fn at_pace<F: Future<Output = bool> + Send + 'static>(
    per_second: f64,
    work: impl Fn(u64) -> F,
) -> Histogram<u64> {
    let (begun, gap, mut all) =
        (Instant::now(), Duration::from_secs_f64(1.0 / per_second.max(1.0)), JoinSet::new());
    let mut due = begun;
    for number in 0.. {
        due += gap;
        if due > begun + SPAN * 2 {
            break;
        }
        tokio::time::sleep_until(due.into()).await;
        let work = work(number);
        all.spawn(async move { work.await.then(|| due.elapsed()) });
    }
    let mut times = times();
    while let Some(ended) = all.join_next().await {
        if let Ok(Some(time)) = ended {
            let _ = times.record(micros(time));
        }
    }
    times
}
