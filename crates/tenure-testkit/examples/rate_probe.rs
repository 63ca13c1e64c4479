//! Tries to take all units of a rate limit of one per day, with a burst of 50. Prints the seconds until that is
//! allowed, or 0 if it has taken them.
//!
//! ```text
//! rate_probe URL NAME
//! ```
//!
//! The scripts in `released/` write rate limits with this program, and check them with it.

use std::error::Error;
use std::time::Duration;

const DAY: Duration = Duration::from_secs(86_400);
/// A store keeps a limit until its burst has been regained, which may take at most 52 days.
const BURST: u32 = 50;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [url, name] = arguments.as_slice() else {
        return Err("usage: rate_probe URL NAME".into());
    };
    let tenure = tenure::connect(url).await?;
    let decision = tenure.rate_limit(name, 1, DAY).burst(BURST).try_take(BURST).await?;
    println!("{}", decision.retry_after().as_secs());
    Ok(tenure.close().await?)
}
