//! The sale that `cargo xtask sale` runs once it has started the stores.

use std::io::{BufRead, BufReader};
use std::net::TcpStream;
use std::process::{Child, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tenure_lab::server::EtcdServer;

use crate::browser::shows;
use crate::buyer_page::visit;
use crate::support::served::seckill;
use crate::support::{TestDatabase, redis, redis_url};

struct Demo(Child);

impl Drop for Demo {
    fn drop(&mut self) {
        // SIGKILL would leave the nodes behind.
        let _ = kill_process(Pid::from_child(&self.0), Signal::INT);
        let _ = self.0.wait();
    }
}

#[test]
fn a_person_who_clicks_after_the_opening_wins_and_an_interrupt_ends_the_nodes() {
    let database = TestDatabase::postgres();
    let cache = redis();
    let locks = EtcdServer::start(Default::default()).unwrap();
    let mut command = seckill(&["demo"]);
    command.env("SECKILL_DB", database.plain_url()).env("SECKILL_CACHE", redis_url(&cache));
    command.env("SECKILL_LOCK", format!("etcd://{}", locks.address()));
    let mut demo = Demo(command.stdout(Stdio::piped()).spawn().unwrap());
    let mut lines = BufReader::new(demo.0.stdout.take().unwrap()).lines().map(Result::unwrap);
    let mut line =
        |start: &str| lines.find_map(|line| Some(line.strip_prefix(start)?.trim().to_owned())).unwrap();

    let url = line("Buy one yourself:");
    let mut browser = visit(&url);
    browser.until("the sale opens", &shows("Open now"));
    // A person needs this long to react.
    std::thread::sleep(Duration::from_secs(1));
    browser.click("buy");
    browser.until("the person has won", &shows("You got it"));
    drop(browser);

    assert!(line("Sold:").starts_with("1000 of 1000 units"));
    assert!(line("Audit:").starts_with("passed"));
    let orders =
        |state: &str| database.count(&format!("select count(*) from seckill_orders where state = '{state}'"));
    assert_eq!((orders("paid"), orders("reserved")), (999, 1));
    assert!(orders("cancelled") > 0);
    assert!(database.count("select count(*) from seckill_turns") > 0, "the orders took no locks");

    let address = url.trim_start_matches("http://").trim_end_matches('/');
    assert!(TcpStream::connect(address).is_ok(), "the sale must stay up");
    drop(demo);
    assert!(TcpStream::connect(address).is_err());
}
