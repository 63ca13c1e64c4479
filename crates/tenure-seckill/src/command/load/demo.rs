//! `seckill demo`: starts two nodes, and sends a crowd to a sale in which a person can take part.
//!
//! It is the last step of `cargo xtask sale`, which starts the stores and names them in the environment.

use std::convert::Infallible;
use std::net::TcpListener;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use axum::http::Method;
use serde_json::Value;
use tenure::internals::unpoisoned::Mutex;
use tenure_seckill::now_ms;
use tokio::time::sleep;

use super::run::{Run, show_progress};
use super::tally::Tally;
use super::{Load, measure};
use crate::Result;
use crate::command::process::{reload_signal, shutdown_signal};
use crate::command::secrets;
use crate::command::shop::Shop;

/// Enough time to open both pages.
const OPENS_IN_MS: i64 = 20_000;
/// The crowd needs five seconds for these units, so a person who clicks at the opening gets one.
const UNITS: u32 = 1000;
const BUYERS_PER_SECOND: u32 = 200;
const BUYERS: u32 = 4000;

/// A node as a child process. Its stores are temporary, so it needs no clean shutdown.
struct Node {
    child: Child,
    url: String,
}

impl Node {
    async fn start() -> Result<Node> {
        let address = TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string();
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["serve", "--dev", "--listen", &address]).env("RUST_LOG", "error").stdin(Stdio::null());
        for variable in secrets::VARIABLES {
            command.env_remove(variable);
        }
        let node = Node { child: command.spawn()?, url: format!("http://{address}") };
        let shop = Shop::new(std::slice::from_ref(&node.url), None, None);
        shop.as_operator(Method::GET, "/ready", "", &Value::Null).await?;
        Ok(node)
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // An error means that the node has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Runs until a signal arrives.
pub(crate) async fn run() -> Result<()> {
    let shutdown = shutdown_signal()?;
    let mut hangup = reload_signal()?;
    tokio::select! {
        Err(error) = demonstrate() => return Err(error),
        () = shutdown => show_progress(""),
        _ = hangup.recv() => {}
    }
    Ok(())
}

async fn demonstrate() -> Result<Infallible> {
    let nodes = [Node::start().await?, Node::start().await?];
    let run = Arc::new(crowd(nodes.iter().map(|node| node.url.clone()).collect()));
    let opens_at = now_ms() + OPENS_IN_MS;
    run.shop.create_sale_opening_at(&run.sale, opens_at, run.options.most, run.initial_stock()).await?;
    println!(
        "Two nodes sell {UNITS} units to {BUYERS} buyers. The sale opens in {} seconds.\n\n\
         Buy one yourself:  {url}/\n\
         Watch one node:    {url}/operator\n",
        OPENS_IN_MS / 1000,
        url = nodes[0].url
    );
    while let Ok(remaining_ms @ 1..) = u64::try_from(opens_at - now_ms()) {
        show_progress(&format!("the sale opens in {} s", remaining_ms.div_ceil(1000)));
        sleep(Duration::from_millis(remaining_ms.min(100))).await;
    }
    println!("{}\n", measure(&run).await?.summary);
    println!("The build is not optimized. The sale stays up until you press Ctrl-C.");
    std::future::pending().await
}

fn crowd(urls: Vec<String>) -> Run {
    Run {
        shop: Shop::new(&urls, None, None),
        sale: "tea".to_owned(),
        items: vec!["oolong".to_owned()],
        winners_pay: true,
        tally: Mutex::new(Tally::new()),
        options: Load {
            urls,
            stock: UNITS,
            items: 1,
            parts: 1,
            keep: true,
            buyers: BUYERS,
            rate: BUYERS_PER_SECOND,
            most: 1,
            skew: 0.0,
            twice: 5,
            give_up: 10,
            plot: None,
        },
    }
}
