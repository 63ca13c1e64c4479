//! A holder for the test of all fences. It acquires the lock, prints `holding` and waits for a line of input.
//! Then it writes to a resource, with or without its fence, and prints the outcome.
//!
//! `guarded_writer KIND URL LOCK-URL VALUE guarded|bare`

use std::io::{BufRead as _, Write as _};
use std::time::Duration;

use tenure::Lease;
use tenure::fence::FenceError;
use tenure::fence::sql::Fence;
use tenure_lab::raw::http::Request;

type Failure = Box<dyn std::error::Error + Send + Sync>;

/// The name of the resource that the lock protects.
const NAME: &str = "register";

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [kind, url, lock_url, value, mode] = &arguments[..] else {
        return Err("expected five arguments".into());
    };
    let tenure = tenure::connect(lock_url).await?;
    let lease = tenure.mutex("guards").ttl(Duration::from_millis(500)).acquire().await?;
    report("holding");
    let mut line = String::new();
    std::io::stdin().lock().read_line(&mut line)?;
    let guarded = mode == "guarded";
    let value: i64 = value.parse()?;
    let outcome = match kind.as_str() {
        "sqlite" => sqlite(url, &lease, value, guarded).await,
        "postgres" => postgres(url, &lease, value, guarded).await,
        "mysql" => mysql(url, &lease, value, guarded).await,
        "redis" => redis(url, &lease, value, guarded).await,
        "http" => http(url, &lease, value).await,
        _ => Err("unknown kind of fence".into()),
    };
    match outcome {
        Ok(()) => report("written"),
        Err(error) if error.downcast_ref().is_some_and(FenceError::is_stale) => report("stale"),
        Err(error) => report(&format!("failed: {error}")),
    }
    Ok(())
}

fn report(line: &str) {
    println!("{line}");
    let _ = std::io::stdout().flush();
}

macro_rules! sql {
    ($name:ident, $connection:ty, $fence:expr, $write:expr) => {
        async fn $name(url: &str, lease: &Lease, value: i64, guarded: bool) -> Result<(), Failure> {
            use sqlx::Connection as _;
            let mut connection = <$connection>::connect(url).await?;
            let mut transaction = connection.begin().await?;
            if guarded {
                $fence.enter(&mut transaction, NAME, lease).await?;
            }
            sqlx::query($write).bind(value).execute(&mut *transaction).await?;
            transaction.commit().await?;
            Ok(())
        }
    };
}

sql!(sqlite, sqlx::SqliteConnection, Fence::sqlite(), "update registers set value = ?");
sql!(postgres, sqlx::PgConnection, Fence::postgres(), "update registers set value = $1");
sql!(mysql, sqlx::MySqlConnection, Fence::mysql(), "update registers set value = ?");

async fn redis(url: &str, lease: &Lease, value: i64, guarded: bool) -> Result<(), Failure> {
    let mut connection = redis::Client::open(url)?.get_multiplexed_async_connection().await?;
    if guarded {
        tenure::fence::redis::Fence::new().set(&mut connection, NAME, value, lease).await?
    } else {
        redis::cmd("SET").arg(NAME).arg(value).query_async(&mut connection).await?
    }
    Ok(())
}

/// Sends the value with the fencing token in a header. The server decides whether to check the token.
async fn http(address: &str, lease: &Lease, value: i64) -> Result<(), Failure> {
    let mut headers = http::HeaderMap::new();
    tenure::fence::http::add_header(&mut headers, lease)?;
    let token = headers[tenure::fence::http::FENCING_TOKEN].to_str()?;
    let request = Request::new("PUT", &format!("/{NAME}/{value}"))
        .header("Host", "localhost")
        .header("Fencing-Token", token);
    // The lease is renewed on another thread, so this one may block.
    let reply = request.send(std::net::TcpStream::connect(address)?)?;
    match reply.status {
        200 => Ok(()),
        412 if reply.header("Content-Type") == Some("application/problem+json") => {
            report("stale");
            std::process::exit(0)
        }
        _ => Err(format!("the server replied {reply:?}").into()),
    }
}
