//! The shortcut for a lone request is a second way to grant a lock, so it must agree with the steps of a batch.

use std::collections::BTreeSet;

use rand::prelude::*;
use tenure_testkit::seeds;

use super::*;

const STEPS: u32 = 250;
const KEYS: [&str; 3] = ["a", "b", "c"];
/// The clock and the TTLs are multiples of this, so that many requests arrive exactly when a lock expires.
const TICK_US: i64 = 300_000;
const START_US: i64 = 1_800_000_000_000_000;
const CLOCK_LIMIT: i64 = 1 << 52;
const MAX_TOKEN: i64 = (1 << 53) - 2;

/// What a restore or an operator can do to the unique key of `keys`.
const KEY_CHANGES: [&str; 5] = [
    "",
    "alter table tenure.keys drop constraint keys_pkey",
    "alter table tenure.keys drop constraint keys_pkey, add primary key (key) deferrable",
    "alter table tenure.keys add unique (key) deferrable initially deferred",
    "alter table tenure.keys drop constraint keys_pkey; create unique index on tenure.keys (key) where raw > 0",
];

/// The tables, and the settings that decide about the flush and the notifications.
const STATE: &str = "select concat_ws(E'\\n',
    array(select entry::text from tenure.keys entry order by 1),
    array(select entry::text from tenure.holds entry order by 1),
    array(select entry::text from tenure.places entry order by 1),
    array(select entry::text from tenure.meta entry order by 1),
    current_setting('synchronous_commit'), current_setting('tenure.deferred_handoffs'))";

/// The reply and the resulting [`STATE`], or the code and the message of the error.
type Outcome = Result<(Reply, String), String>;

/// Replaces the clock with the sequence `clock`, whose changes every running transaction sees immediately.
fn script_the_clock(server: &PostgresServer) {
    server.sql(&format!(
        "create sequence tenure.clock start {START_US}; create or replace function tenure.clock() returns bigint \
         language sql volatile as 'select last_value from tenure.clock'"
    ));
}

fn step_clock(ticks: i64) -> String {
    format!("select setval('tenure.clock', tenure.clock() + {})", ticks * TICK_US)
}

/// Leaves its transaction open.
async fn outcome(to: &mut PgConnection, alone: bool, request: &Request) -> Outcome {
    execute(to, "begin; set local synchronous_commit = off; set local tenure.deferred_handoffs = ''").await;
    match try_send(to, alone, std::slice::from_ref(request)).await {
        Ok(mut replies) => Ok((replies.remove(0), sqlx::query_scalar(STATE).fetch_one(to).await.unwrap())),
        Err(error) => Err(format!("{} {}", code(&error), error.as_database_error().unwrap().message())),
    }
}

fn random_request(random: &mut StdRng) -> Request {
    let request = Request {
        ttl: random.random_range(1..=4) * TICK_US,
        joins: random.random_bool(0.2),
        ..claim(*KEYS.choose(random).unwrap(), random.random_range(1..=2))
    };
    match random.random_range(0..16) {
        0 => shared(request),
        1 => permits(request, 1, 2),
        2..8 => Request { kind: 2, ..request },
        _ => request,
    }
}

/// Returns a statement that changes the clock or the tables between two requests.
fn random_event(random: &mut StdRng) -> String {
    let key = KEYS.choose(random).unwrap();
    match random.random_range(0..40) {
        0..10 => step_clock(random.random_range(-1..=3)),
        10 => format!("select setval('tenure.clock', {})", [START_US, CLOCK_LIMIT].choose(random).unwrap()),
        11..16 => "select tenure.prune('0', 100) from tenure.meta".to_owned(),
        16 => "delete from tenure.meta".to_owned(),
        17..21 => "delete from tenure.meta; insert into tenure.meta (version) values (1)".to_owned(),
        21 => format!("update tenure.keys set raw = {} where key = '{key}'", MAX_TOKEN - 1),
        // A restore loads a row. Without the unique key, that can be a duplicate, which is held or free. A key with
        // a queue gets none: it never takes the shortcut, and only a batch rejects its further waiters.
        22..27 => format!(
            "do $$ begin insert into tenure.keys (key, raw, owner, until) \
                 select '{key}', 7, decode(repeat('0' || nullif({}, 0), 16), 'hex'), tenure.clock() + {TICK_US} \
                 where not exists (select from tenure.keys where key = '{key}' and crowd); \
             exception when unique_violation then null; end $$",
            random.random_range(0..=2)
        ),
        27..30 => "update tenure.keys set host = 'another' where owner is not null".to_owned(),
        _ => String::new(),
    }
}

#[tokio::test]
async fn a_lone_request_has_the_reply_and_the_rows_of_a_batch() {
    let server = server();
    let mut seen = BTreeSet::new();
    // The fixed seed reaches every outcome that is required below.
    for seed in seeds::range(1).chain([0]) {
        let mut random = StdRng::seed_from_u64(seed);
        for key_change in KEY_CHANGES {
            server.sql(&format!("drop schema tenure cascade; {}", script()));
            script_the_clock(&server);
            let to = &mut connect(&server).await;
            for step in 0..STEPS {
                // By now, the session has plans that rely on the key.
                if step == STEPS / 10 {
                    execute(to, key_change).await;
                }
                execute(to, &random_event(&mut random)).await;
                let request = random_request(&mut random);
                let in_batch = outcome(to, false, &request).await;
                execute(to, "rollback").await;
                let lone = outcome(to, true, &request).await;
                execute(to, "commit").await;
                assert_eq!(lone, in_batch, "seed {seed}, {key_change:?}, step {step}: {request:?}");
                seen.insert(lone.map(|(reply, _)| reply.verdict));
            }
        }
    }
    let verdicts = [GRANTED, HELD, BUSY, RELEASED, WAS_LOST, OTHER_MODE, USED_UP].map(Ok);
    let errors = ["the table meta is empty", "the unique key of keys (key) is missing"]
        .map(|message| Err(format!("42P01 {message}")));
    assert_eq!(seen, verdicts.into_iter().chain(errors).collect());
}

/// The rival's row is either locked, or was never visible and has left only a higher floor.
#[tokio::test]
async fn a_lone_request_reads_the_clock_and_the_last_token_after_its_wait() {
    let (to, server) = &mut prepared().await;
    // On a busy machine, the rival could miss the lock timeout.
    server.sql(&script().replace("'1500ms'", "'1min'"));
    script_the_clock(server);
    let rival = &mut connect(server).await;
    for (key, is_known, is_pruned) in [("a", true, false), ("b", true, true), ("c", false, true)] {
        if is_known {
            one(to, claim(key, 1)).await;
            one(to, release(key, 1)).await;
        }
        execute(rival, &format!("begin; {}", step_clock(10))).await;
        let last_token = one(rival, claim(key, 2)).await.raw;
        one(rival, release(key, 2)).await;
        if is_pruned {
            execute(rival, "select tenure.prune('0', 100)").await;
        }
        // The clock steps back, so that it cannot supply a greater token.
        execute(rival, &step_clock(-5)).await;
        let commit_once_awaited = format!(
            "do $$ begin while not exists (select from pg_locks where not granted \
                 and pg_backend_pid() = any(pg_blocking_pids(pid))) loop perform pg_sleep(0.005); end loop; end $$; \
             {}; commit",
            step_clock(1)
        );
        let (reply, ()) =
            tokio::join!(alone(to, claim(key, 1)), in_time(execute(rival, &commit_once_awaited)));
        assert!(reply.verdict == GRANTED && reply.raw > last_token, "{key}: {reply:?} after {last_token:?}");
        assert_eq!(one(rival, claim(key, 2)).await.left, Some(LONG), "{key}");
    }
}

/// Two lock timeouts would exceed the client's request timeout, and contention would look like an outage.
#[tokio::test]
async fn a_lone_request_for_a_new_key_waits_for_one_lock_timeout() {
    let (to, server) = &mut prepared().await;
    let rival = &mut connect(server).await;
    execute(rival, "begin").await;
    one(rival, claim("a", 2)).await;
    execute(to, "set statement_timeout = '2990ms'").await;
    assert_eq!(code(&try_send(to, true, &[claim("a", 1)]).await.unwrap_err()), "55P03");
}

#[tokio::test]
async fn a_lone_request_is_not_granted_if_a_trigger_discards_its_write() {
    let (to, server) = &mut prepared().await;
    one(to, claim("a", 1)).await;
    one(to, release("a", 1)).await;
    server.sql(
        "create function discard() returns trigger language plpgsql as 'begin return null; end'; \
         create trigger discard before update on tenure.keys for each row execute function discard()",
    );
    has_no_rows(
        server,
        "tenure.fly(true, '', 'host', '{1}', '{a}', '{owner}', '{1}', '{0}', '{0}', '{1000}', '{value}', '{f}')",
    );
}

#[tokio::test]
async fn a_new_key_a_release_and_a_free_key_skip_the_steps_of_a_batch() {
    let (to, server) = &mut prepared().await;
    server.sql(&script().replace("-- Step 1: lock the existing rows", "raise 'step 1'; --"));
    for (request, verdict) in
        [(claim("a", 1), GRANTED), (release("a", 1), RELEASED), (claim("a", 2), GRANTED)]
    {
        assert_eq!(alone(to, request).await.verdict, verdict);
    }
    assert_eq!(code(&try_send(to, true, &[claim("a", 3)]).await.unwrap_err()), "P0001");
}
