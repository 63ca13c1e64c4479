//! A holder for the test of all guards: takes the lock, prints `holding`, waits for a line of input, writes behind the guard of
//! its kind (or without), and prints the outcome.
//!
//! `guarded_writer KIND URL LOCK-URL VALUE guarded|bare`

use std::io::{BufRead as _, Write as _};
use std::time::Duration;

use tenure::Lease;
use tenure::fence::FenceError;
use tenure::fence::sql::Fence;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

type Failure = Box<dyn std::error::Error + Send + Sync>;

/// What the lock protects.
const NAME: &str = "register";

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [kind, url, locks, value, how] = &arguments[..] else { return Err("five words are needed".into()) };
    let tenure = tenure::connect(locks).await?;
    let lease = tenure.mutex("guards").ttl(Duration::from_millis(500)).acquire().await?;
    report("holding");
    let mut line = String::new();
    std::io::stdin().lock().read_line(&mut line)?;
    let guarded = how == "guarded";
    let value: i64 = value.parse()?;
    let wrote = match kind.as_str() {
        "sqlite" => sqlite(url, &lease, value, guarded).await,
        "postgres" => postgres(url, &lease, value, guarded).await,
        "mysql" => mysql(url, &lease, value, guarded).await,
        "redis" => redis(url, &lease, value, guarded).await,
        "http" => http(url, &lease, value).await,
        _ => Err("that is no guard".into()),
    };
    match wrote {
        Ok(()) => report("written"),
        Err(error) if error.downcast_ref().is_some_and(FenceError::is_stale) => report("stale"),
        Err(error) => report(&format!("failed: {error}")),
    }
    Ok(())
}

fn report(what: &str) {
    println!("{what}");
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
    match guarded {
        true => tenure::fence::redis::Fence::new().set(&mut connection, NAME, value, lease).await?,
        false => redis::cmd("SET").arg(NAME).arg(value).query_async(&mut connection).await?,
    }
    Ok(())
}

/// `PUT /register` with the header; whether it counts is up to the server.
async fn http(address: &str, lease: &Lease, value: i64) -> Result<(), Failure> {
    let mut headers = http::HeaderMap::new();
    tenure::fence::http::add_header(&mut headers, lease)?;
    let token = headers[tenure::fence::http::FENCING_TOKEN].to_str()?;
    let mut stream = tokio::net::TcpStream::connect(address).await?;
    let request = format!(
        "PUT /{NAME}/{value} HTTP/1.1\r\nHost: localhost\r\nFencing-Token: {token}\r\nConnection: close\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).await?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await?;
    match answer.split(' ').nth(1) {
        Some("200") => Ok(()),
        Some("412") if answer.contains("application/problem+json") => {
            report("stale");
            std::process::exit(0)
        }
        _ => Err(format!("the server answered {answer:?}").into()),
    }
}
