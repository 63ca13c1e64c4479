//! Everything that the command writes to standard error. None of it shows the secrets of a URL.

use std::io::{self, Write};
use std::sync::LazyLock;

use clap::Parser;
use tenure::internals::redact::{self, Redactor};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::Directive;

use super::log_queue;

/// The modules of sqlx that log the parameters that they do not know, and the lines of a password file.
const MUTED: [&str; 2] = ["sqlx_postgres::options::parse=off", "sqlx_postgres::options::pgpass=off"];

/// Knows every URL that the command was given, even in the wrong place.
static REDACTOR: LazyLock<Redactor> = LazyLock::new(|| {
    let variables = ["SECKILL_DB", "SECKILL_CACHE", "SECKILL_LOCK"].into_iter().filter_map(std::env::var_os);
    let mut redactor = Redactor::default();
    for word in std::env::args_os().skip(1).chain(variables) {
        let word = word.to_string_lossy();
        let value = word.strip_prefix("--").and_then(|option| option.split_once('='));
        redactor.add_url(&tenure::internals::spelled(value.map_or(&word, |(_, value)| value)));
        redactor.add_argument(&word);
    }
    redactor
});

/// Starts the log, at the level that `RUST_LOG` sets.
pub(crate) fn start_log() {
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| "info,sqlx=error".into());
    let muted = MUTED.into_iter().filter_map(|directive| directive.parse::<Directive>().ok());
    let filter = muted.fold(filter, EnvFilter::add_directive);
    tracing_subscriber::fmt().with_env_filter(filter).with_writer(|| Log).init();
}

/// Receives each event in one write.
struct Log;

impl Write for Log {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        log_queue::push(REDACTOR.text(&String::from_utf8_lossy(event)));
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Prints the error that ends the command.
pub(crate) fn report(error: &dyn std::error::Error) {
    log_queue::push(format!("seckill: {}\n", REDACTOR.text(&error.to_string())));
}

/// Parses the command line, or exits with a message that quotes only its harmless parts.
pub(crate) fn parse_arguments<T: Parser>() -> T {
    T::try_parse().unwrap_or_else(|error| {
        let printable = T::try_parse_from(redact::arguments(std::env::args_os())).err();
        printable.unwrap_or_else(|| clap::Error::new(error.kind())).exit()
    })
}
