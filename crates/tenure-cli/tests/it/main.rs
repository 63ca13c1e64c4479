//! Tests that run the `tenure` command as a process, against real servers.

mod broken_log;
mod codes;
mod cron;
mod databases;
mod doctor;
mod driver_urls;
mod elect;
#[path = "../support/examined.rs"]
mod examined;
mod fence;
mod first;
mod first_connection;
mod hold;
mod holding;
mod hosts;
mod input;
mod jobs;
mod lost;
mod many;
#[cfg(not(all(feature = "kubernetes", feature = "s3")))]
mod missing_engines;
mod mistakes;
mod modes;
mod name_clashes;
mod once;
mod piped;
mod providers;
mod python;
mod readme;
mod recipes;
mod release;
mod secrets;
mod security;
mod signals;
mod size_limits;
mod stopping;
mod store;
mod supervisor;
#[path = "../support/mod.rs"]
mod support;
mod terminal;
mod texts;
mod users;
mod waiting;
mod who;
