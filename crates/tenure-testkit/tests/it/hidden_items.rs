//! Items that rustdoc hides, but that released programs use. This file must keep compiling without warnings.
//!
//! `scripts/check-semver.sh` allows an item to become hidden, and no longer compares it afterwards.

#![deny(warnings)]
#![allow(clippy::disallowed_methods, reason = "these are the tests of the earlier names")]

use std::sync::Arc;
use std::time::Duration;

use tenure::engine::redis::redlock::protocol::{self, Bid, Held, Return, Says, Silent, Voter, Votes};
use tenure::engine::redis::redlock::{self, Redlock};
use tenure::engine::{Claim, Doubt, Engine, Stake, Wake, etcd, mysql, postgres, redis, sqlite, zookeeper};
use tenure::testing::Store;
use tenure::{
    Background, Begun, Clock, Ends, Error, ErrorKind, Key, LastRun, Listing, Moment, Office, Owner, Policy,
    Promises, Result, Retry, Tenure, Token, View, Wakes,
};

const SECOND: Duration = Duration::from_secs(1);

#[derive(Debug)]
struct Stopped;

impl Clock for Stopped {
    fn now(&self) -> Moment {
        Moment::from_nanos(0)
    }
}

#[allow(dead_code, reason = "it only has to compile")]
async fn use_redlock(options: redlock::Options, _: (Bid, Held, Return, Says, Silent, Votes)) -> Result<()> {
    let background = Background::on_this_runtime_with(1, Arc::new(Stopped));
    let voters: Vec<Arc<dyn Voter>> = options.voters(&background).await?;
    let longest: Duration = protocol::silence(protocol::AHEAD + protocol::REMEMBERED);
    Redlock::over(voters, longest, &background).are_new().await
}

#[allow(dead_code, reason = "it only has to compile")]
async fn connect_from_env() -> Result<Tenure> {
    tenure::connect_from_env().await
}

#[allow(dead_code, reason = "it only has to compile")]
async fn open_engines(url: &str, background: Background) -> Result<[Tenure; 8]> {
    let _scripts: [String; 2] = [postgres::script(url)?, mysql::script(url)?];
    let _schemas: [(); 2] = [postgres::init(url).await?, mysql::init(url).await?];
    let engines: [Arc<dyn Engine>; 8] = [
        etcd::open(url, &background).await?,
        mysql::open(url, &background).await?,
        postgres::open(url, &background).await?,
        redis::open(url, &background).await?,
        redis::cluster::open(url, &background).await?,
        redlock::open(url, &background).await?,
        sqlite::open(url, &background).await?,
        zookeeper::open(url, &background).await?,
    ];
    Ok(engines.map(|engine| Tenure::with_background(engine, background.clone())))
}

#[tokio::test(start_paused = true)]
async fn the_hidden_details_of_leases_and_views_remain() -> Result<()> {
    let tenure = Store::new().client();
    let Promises { ends, wakes, .. } = *tenure.guarantees();
    assert_eq!((ends, wakes), (Ends::Term, Wakes::Push));

    let leases = tenure.lock_set([tenure.mutex("k")]).acquire().await?;
    let lease = &leases.leases()[0];
    let valid_until: Moment = lease.valid_until();
    assert_eq!(leases.valid_until(), valid_until);
    assert_eq!(lease.raw_token(), lease.token().raw());

    let view = tenure.inspect("k").await?;
    assert_eq!(LastRun::of(&view), None);
    let View { holders, physical, wake, .. } = view;
    let owner: Owner = lease.owner();
    assert_eq!(holders[0].owner, Some(owner));
    let _: (Vec<String>, Wake) = (physical, wake);
    Ok(())
}

#[tokio::test]
async fn the_earlier_ways_to_connect_work() -> Result<()> {
    let url = "memory:?ttl=1s";
    tenure::check_login(url)?;
    for tenure in [
        tenure::connect_lazy(url).await?,
        tenure::connect_beside(url).await?,
        tenure::connect_retrying(url, &Retry::default()).await?,
    ] {
        assert_eq!(tenure.default_term(), SECOND);
        let promises: &Promises = tenure.promises();
        assert_eq!(promises, tenure.guarantees());
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn the_earlier_names_of_methods_work() -> Result<()> {
    let store = Store::new();
    let tenure = store.client();
    let office: Office = tenure.election("leader").campaign("me").await?;
    let _read = tenure.rw_lock("read").read().acquire().await?;
    let _write = tenure.rw_lock("write").write().acquire().await?;
    assert_eq!(tenure.look("leader").await?.holders[0].owner, Some(office.lease().owner()));
    let listing: Listing = tenure.held("", 10).await?;
    assert_eq!(listing.keys.len(), 3);

    let Begun::Now(run) = tenure.once("job").every(SECOND).begin().await? else { panic!("it has not run") };
    run.work(async {}).await?;
    run.tell(true).await?;
    run.end(true).await?.or_lost()?;

    store.answers(false);
    assert_eq!(tenure.look("leader").await.unwrap_err().context().operation, Some("look"));
    assert_eq!(tenure.held("", 1).await.unwrap_err().context().operation, Some("held"));
    Ok(())
}

#[test]
fn the_hidden_constants_and_functions_keep_their_values() -> Result<()> {
    assert_eq!(tenure::DEFAULT_TERM, tenure::DEFAULT_TTL);
    assert_eq!(tenure::MAX_OFFICE_VALUE_BYTES, tenure::MAX_LEADER_VALUE_BYTES);
    assert_eq!(tenure::drift(SECOND), Duration::from_millis(22));
    assert_eq!(tenure::pushed_term(SECOND * 30), tenure::refresh_interval(SECOND * 30) * 3);
    assert_eq!((Token::TURN_BITS, Token::TURNS, Token::RAW_END), (10, 1024, 1 << 53));
    assert_eq!(Token::new(1, 1).map(Token::get), Some(1025));
    assert_eq!(
        Policy::new().most_waiting(2).most_per_second(3),
        Policy::new().max_waiters(2).max_per_second(3)
    );

    let error = Error::new(ErrorKind::Unavailable, "what").maybe().crowded().advice("advice");
    let error = error.operation("call").key(&Key::new("k")?).engine("store").source_error(std::fmt::Error);
    assert!(error.is_crowded());
    assert_eq!((error.get_operation(), error.get_engine()), (Some("call"), Some("store")));
    assert_eq!(error.get_key().map(Key::as_str), Some("k"));
    assert_eq!(error.to_string(), "call \"k\" on store: what; it may have taken effect; advice");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn an_engine_accepts_the_earlier_names_of_its_requests() -> Result<()> {
    let tenure = Store::new().client();
    let engine = tenure.engine();
    engine.on_doubt(Doubt::new(drop));
    let claim = Claim {
        key: Key::new("k")?,
        owner: Owner::from_id(1),
        mode: tenure::Mode::Exclusive,
        term: SECOND,
        value: Vec::new(),
        join: false,
    };
    engine.claim(&claim).await?;
    let stake: Stake = claim.stake();
    engine.release(&stake).await?.or_lost()
}
