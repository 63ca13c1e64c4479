//! Many buyers on an optimized build, while everything around the sale is killed.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use serde_json::Value;
use tenure_lab::server::Data;

use crate::support::served::{Served, command_of, free_port, report, serve_with};
use crate::support::{TestDatabase, redis};

const UNITS: u32 = 1000;

/// Builds the profile `quick`, unless `SECKILL_OPTIMIZED` names an optimized build.
fn optimized() -> PathBuf {
    if let Some(program) = std::env::var_os("SECKILL_OPTIMIZED") {
        return program.into();
    }
    let arguments =
        ["build", "--profile=quick", "--locked", "--package=tenure-seckill", "--message-format=json"];
    let output = Command::new(env!("CARGO")).args(arguments).stderr(Stdio::inherit()).output().unwrap();
    assert!(output.status.success(), "the build failed");
    let executable = |line| Some(serde_json::from_str::<Value>(line).ok()?["executable"].as_str()?.into());
    String::from_utf8(output.stdout).unwrap().lines().rev().find_map(executable).unwrap()
}

/// Two nodes sell stock that arrives in parts. One node dies at three points in the middle of orders and batches, the
/// cache loses its data, and the lock store dies and comes back empty. All units are sold, and none twice.
#[test]
fn many_buyers_while_everything_is_killed() {
    let program = optimized();
    for database in TestDatabase::all() {
        sell_while_everything_is_killed(&program, &database);
    }
}

fn sell_while_everything_is_killed(program: &Path, database: &TestDatabase) {
    let cache = redis();
    let lock = redis();
    let db = database.plain_url();
    let counts = format!("redis://{}", cache.address());
    let lock_url = format!("redis://{}?restart_wait=0", lock.address());
    let node = |port, dies_at: Option<&str>| {
        let mut node = serve_with(program, &db, &counts);
        node.args(["--dev", "--lock", &lock_url, "--patience", "5"]);
        Served::spawn(node.envs(dies_at.map(|point| ("SECKILL_DIES_AT", point))), port)
    };
    let stays = node(free_port(), None);
    let mut deaths = ["before-commit:2", "after-commit:2"].into_iter();
    let mut dies = node(free_port(), Some("after-cache:5"));
    stays.until_ready();
    // Only the first start is awaited. Under load, the node may die again before a poll sees it ready.
    dies.until_ready();

    let mut load =
        command_of(program, &["load", &stays.url, &dies.url, "--parts", "4", "--give-up", "20", "--keep"]);
    load.args(["--stock", &UNITS.to_string(), "--buyers", "100000", "--rate", "2500"]);
    let mut load = load.stdout(Stdio::piped()).spawn().unwrap();
    // The faults follow the progress of the sale.
    let sold = || -> u32 {
        database.value("select count(*) from seckill_orders where live is not null").unwrap().parse().unwrap()
    };
    let mut died = 0;
    let mut faults = 0;
    while load.try_wait().unwrap().is_none() {
        if dies.child.try_wait().unwrap().is_some() {
            died += 1;
            dies = node(dies.port, deaths.next());
        }
        match (faults, sold() * 100 / UNITS) {
            (0, 30..) => {
                cache.kill();
                cache.restart(Data::Dropped).unwrap();
            }
            (1, 40..) => lock.kill(),
            (2, 60..) => lock.restart(Data::Dropped).unwrap(),
            _ => {
                std::thread::sleep(Duration::from_millis(50));
                continue;
            }
        }
        faults += 1;
    }
    let end = load.wait_with_output().unwrap();
    let printed = report(&end);
    assert!(end.status.success(), "{printed}");
    assert_eq!((died, faults), (3, 3), "all faults were injected during the sale: {printed}");

    // Units that came back after the last buyer are for sale.
    let sale = database.value("select id from seckill_sales").unwrap();
    for late in 0.. {
        let (status, answer) =
            stays.buy_of(&sale, &[("item-0", 1)], &format!("x-buyer: late-{late}")).unwrap();
        if status != 201 {
            assert_eq!(answer["code"], "sold-out", "{answer}");
            break;
        }
    }
    let audit = stays.get(&format!("/sales/{sale}/audit")).1;
    assert_eq!((&audit["sound"], &audit["findings"]), (&true.into(), &Value::Array(Vec::new())), "{audit}");
    let counted =
        ["units_given", "units_sold", "orders", "units_left"].map(|name| audit[name].as_u64().unwrap());
    assert_eq!(counted, [UNITS, UNITS, UNITS, 0].map(u64::from), "{audit}");
    println!("{printed}");
}
