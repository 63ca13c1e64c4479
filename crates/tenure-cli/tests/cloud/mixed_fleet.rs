//! A rolling upgrade: clients of a release and of this tree use the same keys. The other engines' scenarios run here
//! too.

#[path = "../nightly/mixed_fleet/client.rs"]
mod client;
#[path = "../nightly/mixed_fleet/contention.rs"]
mod contention;
#[path = "../nightly/mixed_fleet/scenarios.rs"]
#[allow(dead_code, reason = "some scenarios are for other engines")]
mod scenarios;

use std::process::Command;

use self::client::Fleet;
use crate::history::V0_1_1;
use crate::site::Site;

on_both!(commit_ec28f570);

fn commit_ec28f570(site: &Site) {
    let mut isolated = Command::new("true");
    site.isolate(&mut isolated);
    scenarios::run_all(site.engine, &Fleet::new(&V0_1_1, &site.url).with_environment_of(&isolated));
}
