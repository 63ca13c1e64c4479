//! An authenticated socket without pipelining, for the handshake and for queries to Sentinels.

use std::fmt;
use std::future::poll_fn;

use tokio::io::AsyncWriteExt;

use super::permissions::check_permitted;
use super::transport::{ADVICE_TRY_TLS, open, unreachable_server};
use crate::base::error::{Error, ErrorKind, Result};
use crate::engine::redis::connection::{Reader, Writer};
use crate::engine::redis::options::Options;
use crate::engine::redis::resp::{Value, command};
use crate::engine::redis::server_error::{is_unknown_command, server_error};
use crate::engine_common::credentials::Credentials;

const ADVICE_CLOSED_EARLY: &str = "check the host and port; if the port uses TLS, use rediss://, rediss+cluster:// or \
                                   redlocks://; a proxy without RESP3, such as twemproxy, also closes the connection \
                                   and cannot be used";
const ADVICE_NEEDS_RESP3: &str = "use Redis 6.0 or newer, without a proxy that lacks RESP3; a managed service may have \
                                  RESP3 disabled for this database";

/// The source of an error about a peer that does not speak RESP.
#[derive(Debug)]
pub(crate) struct NotResp(&'static str);

impl fmt::Display for NotResp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

impl std::error::Error for NotResp {}

/// An authenticated socket that carries one request at a time.
pub(crate) struct Dialog<'a> {
    pub(crate) options: &'a Options,
    pub(super) reader: Reader,
    pub(super) writer: Writer,
    /// Pushes that arrived while a reply was awaited.
    pub(crate) early_pushes: Vec<Value>,
}

impl Dialog<'_> {
    pub(crate) async fn open(options: &Options) -> Result<Dialog<'_>> {
        Dialog::open_as(options, options.credentials.get(options.connect_timeout).await?).await
    }

    /// Opens a socket, and logs in with credentials that the caller has already obtained.
    pub(super) async fn open_as(options: &Options, credentials: Option<Credentials>) -> Result<Dialog<'_>> {
        let (reader, writer) = open(options).await?;
        let mut dialog = Dialog { options, reader, writer, early_pushes: Vec::new() };
        dialog.hello(credentials).await?;
        Ok(dialog)
    }

    async fn send(&mut self, command: &[u8]) -> Result<()> {
        self.writer.stream.write_all(command).await.map_err(unreachable_server(self.options))?;
        self.writer.stream.flush().await.map_err(unreachable_server(self.options))
    }

    /// Returns the next reply or push. It is cancel safe.
    pub(crate) async fn receive(&mut self) -> Result<Value> {
        loop {
            // A TLS port answers plain text with an alert, which is not valid RESP.
            let next = self.reader.incoming.next().map_err(|why| {
                let what = format!("{} does not speak the Redis protocol", self.options.address());
                Error::new(ErrorKind::Invalid, what).advice(ADVICE_TRY_TLS).source_error(NotResp(why))
            })?;
            if let Some(value) = next {
                return Ok(value);
            }
            poll_fn(|cx| self.reader.poll_read(cx)).await.map_err(|error| {
                let error = unreachable_server(self.options)(error);
                match self.options.tls {
                    None if error.kind() == ErrorKind::Unavailable => error.advice(ADVICE_CLOSED_EARLY),
                    _ => error,
                }
            })?;
        }
    }

    pub(crate) async fn request(&mut self, command: &[u8]) -> Result<Value> {
        self.send(command).await?;
        loop {
            match self.receive().await? {
                push @ Value::Push(_) => self.early_pushes.push(push),
                reply => return Ok(reply),
            }
        }
    }

    /// Sends a command that the user must be permitted to run. `name` identifies the command in the error.
    pub(crate) async fn request_permitted(&mut self, name: &str, command: &[u8]) -> Result<Value> {
        let reply = self.request(command).await?;
        check_permitted(&self.options.prefix, reply, name)
    }

    /// Switches to RESP3 and logs in.
    async fn hello(&mut self, credentials: Option<Credentials>) -> Result<()> {
        let mut hello: Vec<&[u8]> = vec![b"HELLO", b"3"];
        if let Some(login) = &credentials {
            let user = login.user.as_deref().unwrap_or("default");
            hello.extend([b"AUTH", user.as_bytes(), login.password.as_bytes()]);
        }
        hello.extend([&b"SETNAME"[..], b"tenure"]);
        match self.request(&command(&hello)).await? {
            Value::Error(text) if text.starts_with("NOPROTO") || is_unknown_command(&text) => {
                Err(Error::new(ErrorKind::Unsupported, "the server does not speak RESP3")
                    .advice(ADVICE_NEEDS_RESP3))
            }
            // A proxy that does not know HELLO also ignores the credentials in it.
            Value::Error(text) if text.starts_with("NOAUTH") && credentials.is_some() => {
                let what = "the server ignored the credentials in HELLO, so it does not speak RESP3";
                Err(Error::new(ErrorKind::Unsupported, what).advice(ADVICE_NEEDS_RESP3))
            }
            // A server that requires authentication replies NOAUTH to a HELLO without credentials.
            Value::Error(text) if text.starts_with("NOAUTH") => {
                Err(Error::new(ErrorKind::Denied, "the server requires a password")
                    .advice("add the password to the URL"))
            }
            Value::Error(text) if text.contains("max number of clients") => {
                Err(Error::new(ErrorKind::Unavailable, "the server is at its connection limit"))
            }
            // Some servers and proxies echo the arguments of a rejected command.
            Value::Error(text) => Err(server_error(&hide_password(&text, credentials.as_ref()))),
            _ => Ok(()),
        }
    }

    pub(crate) async fn subscribe(&mut self, channel: &[u8]) -> Result<()> {
        self.send(&command(&[b"SUBSCRIBE", channel])).await?;
        loop {
            match self.receive().await? {
                Value::Push(items) if items.first().and_then(Value::text) == Some(b"subscribe") => {
                    return Ok(());
                }
                push @ Value::Push(_) => self.early_pushes.push(push),
                reply => {
                    check_permitted(&self.options.prefix, reply, "SUBSCRIBE")?;
                    return Err(Error::new(
                        ErrorKind::Internal,
                        "the server sent an unexpected reply to SUBSCRIBE",
                    ));
                }
            }
        }
    }
}

fn hide_password(text: &str, credentials: Option<&Credentials>) -> String {
    match credentials {
        Some(login) if !login.password.is_empty() => text.replace(&login.password, "(hidden)"),
        _ => text.to_owned(),
    }
}
