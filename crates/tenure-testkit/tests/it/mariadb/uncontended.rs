//! A large batch executes its uncontended requests together. That must not change any outcome.

use futures_util::future::join_all;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use sqlx::Executor as _;
use sqlx::mysql::MySqlConnection;
use tenure::Tenure;
use tenure_lab::patience::{HANG, until};
use tenure_lab::server::MariadbServer;

use super::{SECOND, client, prepared, send};
use crate::support::take_a_turn;

const CLAIM: u8 = 1;
const RELEASE: u8 = 2;

#[derive(Clone, Copy, Debug)]
struct Request {
    kind: u8,
    mode: u8,
    name: u32,
    owner: u128,
    value: &'static str,
}

impl Request {
    fn plain(kind: u8, name: u32) -> Request {
        Request { kind, mode: 1, name, owner: 1, value: "" }
    }

    fn encode(self, prefix: &str) -> Vec<u8> {
        let Request { kind, mode, name, owner, value } = self;
        let name = format!("{prefix}{name}");
        let head = format!("{kind}{mode}0{:020}{:019}", 0, 3600 * SECOND);
        let tail = format!("{:04}{:08}{name}{value}", name.len(), value.len());
        [head.as_bytes(), &owner.to_be_bytes(), tail.as_bytes()].concat()
    }
}

async fn send_all(connection: &mut MySqlConnection, prefix: &str, requests: &[Request]) -> Vec<Vec<String>> {
    let encoded: Vec<Vec<u8>> = requests.iter().map(|request| request.encode(prefix)).collect();
    send(connection, &encoded).await.unwrap()
}

/// Everything in the rows of the names with a prefix that does not depend on the time.
fn rows(server: &MariadbServer, prefix: char) -> Vec<Vec<Option<String>>> {
    server.sql(&format!(
        "select substr(name, 2), crowd, hex(owner), until_us > 0, host, since_ms is null, hex(value)
            from tenure_keys where name like '{prefix}%' order by name"
    ))
}

/// Nobody joins a queue here, because a queue entry expires after three seconds.
#[tokio::test]
async fn a_batch_has_the_outcomes_of_its_requests_sent_one_by_one() {
    let (server, mut connection) = prepared().await;
    let mut random = SmallRng::seed_from_u64(1);
    let mut last_tokens = [0; 50];
    for size in [128, 128, 65, 64, 5, 100] {
        let mut requests: Vec<Request> = (0..size)
            .map(|_| Request {
                mode: if random.random_ratio(1, 10) { 2 } else { 1 },
                owner: random.random_range(1..=2),
                value: if random.random_ratio(1, 10) { "value" } else { "" },
                ..Request::plain(random.random_range(CLAIM..=RELEASE), random.random_range(0..50))
            })
            .collect();
        requests.sort_by_key(|request| request.name.to_string());
        let together = send_all(&mut connection, "a", &requests).await;
        for (index, (request, reply)) in requests.iter().zip(together).enumerate() {
            let alone = send_all(&mut connection, "b", &[*request]).await.remove(0);
            assert_eq!((&reply[0], &reply[1]), (&(index + 1).to_string(), &alone[1]), "{request:?}");
            if reply[1] == "1" {
                assert_eq!(reply[3], alone[3], "{request:?}");
                let token: u64 = reply[2].parse().unwrap();
                let last = std::mem::replace(&mut last_tokens[request.name as usize], token);
                assert!(token > last, "{request:?}");
            }
        }
        assert_eq!(rows(&server, 'a'), rows(&server, 'b'));
    }

    exceptions_are_left_to_the_general_path(&server, &mut connection).await;
}

async fn exceptions_are_left_to_the_general_path(server: &MariadbServer, connection: &mut MySqlConnection) {
    let all = |kind| (0..8).map(|name| Request::plain(kind, name)).collect::<Vec<_>>();
    let verdicts =
        |replies: &[Vec<String>]| replies.iter().map(|reply| reply[1].as_str()).collect::<String>();
    send_all(connection, "c", &all(CLAIM)).await;
    server.sql("update tenure_keys set until_us = 1 where name = 'c1'");
    assert_eq!(verdicts(&send_all(connection, "c", &all(RELEASE)).await), "45444444");

    // One row is locked, and the token of another is ahead of the clock.
    server.sql("update tenure_keys set raw = 4000000000000000 where name = 'c5'");
    let mut other = client(server).await.unwrap();
    other.execute("begin").await.unwrap();
    other.execute("select raw from tenure_keys where name = 'c2' for update").await.unwrap();
    let replies = send_all(connection, "c", &all(CLAIM)).await;
    assert_eq!(verdicts(&replies), "11611111");
    assert_eq!(replies[5][2], "4000000000000001");
    assert_eq!(server.value("select raw from tenure_keys where name = 'c0'"), Some(replies[0][2].clone()));
    let is_mariadb = server.value("select version()").unwrap().contains("MariaDB");
    assert_eq!(replies[0][2] == replies[7][2], is_mariadb, "one statement grants both with the same number");

    // The tokens of pruned names may be ahead of the clock too.
    server.sql("update tenure_meta set floor_raw = 4000000000000000");
    let replies = send_all(connection, "d", &all(CLAIM)).await;
    assert!(replies.iter().all(|reply| reply[2] == "4000000000000001"), "{replies:?}");
}

/// On the test's only thread, all requests are queued before the first batch is formed.
#[tokio::test]
async fn r16_a_load_of_32_requests_forms_two_concurrent_batches() {
    let (server, mut other) = prepared().await;
    let tenure =
        Tenure::builder().url(server.url() + "?timeout=10m").current_runtime().connect().await.unwrap();
    take_a_turn(tenure.mutex("first")).await;
    other.execute("lock tables tenure_meta write").await.unwrap();
    let acquired = join_all((0..32).map(async |index| tenure.mutex(format!("k{index}")).try_acquire().await));
    let database = server.value("select database()");
    let is_blocked = |session: &&Vec<Option<String>>| {
        session[3] == database && session[6].as_deref() == Some("Waiting for table metadata lock")
    };
    let unblocked = async {
        let blocked = || server.sql("show processlist").iter().filter(is_blocked).count();
        until("two batches wait for the table", HANG, async || blocked() == 2).await;
        other.execute("unlock tables").await.unwrap();
    };
    let (leases, ()) = tokio::join!(acquired, unblocked);
    assert!(leases.iter().all(|lease| matches!(lease, Ok(Some(_)))), "{leases:?}");
}
