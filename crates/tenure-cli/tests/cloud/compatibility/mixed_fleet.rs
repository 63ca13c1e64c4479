//! A rolling upgrade: clients of the latest release and of this tree use the same keys. The other engines' scenarios
//! run here too.

#[path = "../../nightly/compatibility/mixed_fleet/client.rs"]
mod client;
#[path = "../../nightly/compatibility/mixed_fleet/contention.rs"]
mod contention;
#[path = "../../nightly/compatibility/mixed_fleet/scenarios.rs"]
#[allow(dead_code, reason = "some scenarios are for other engines")]
mod scenarios;

use std::process::Command;

use self::client::Fleet;
use crate::site::Site;

on_both!(all_scenarios);

fn all_scenarios(site: &Site) {
    let mut isolated = Command::new("true");
    site.isolate(&mut isolated);
    scenarios::run_all(site.engine, &Fleet::new(&site.url).with_environment_of(&isolated));
}
