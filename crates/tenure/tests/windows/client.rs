//! Tries a lock once, and holds it until it is lost or standard input ends. Each step prints a line.
//!
//! Usage: `windows_client URL KEY`

use tenure::{ErrorKind, Result};

async fn hold(url: &str, key: &str) -> Result<()> {
    let tenure = tenure::connect(url).await?;
    let Some(lease) = tenure.mutex(key).try_acquire().await? else {
        println!("busy");
        return tenure.close().await;
    };
    println!("granted {}", lease.token());
    let (end_of_input, input_ended) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || end_of_input.send(std::io::read_to_string(std::io::stdin())));
    tokio::select! {
        cause = lease.lost() => println!("lost {cause:?}"),
        _ = input_ended => println!("{:?}", lease.release().await?),
    }
    tenure.close().await
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let arguments: Vec<String> = std::env::args().collect();
    match hold(&arguments[1], &arguments[2]).await {
        Ok(()) => {}
        Err(error) if error.kind() == ErrorKind::Unsupported => println!("unsupported: {error}"),
        Err(error) => println!("failed: {error}"),
    }
}
