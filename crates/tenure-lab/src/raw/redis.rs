//! A blocking Redis client that speaks RESP2.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use super::dial;
use super::resp::{self, Element};

/// A reply from the server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    /// A null reply.
    Nil,
    /// An integer.
    Int(i64),
    /// A simple string or a bulk string. Invalid UTF-8 is replaced.
    Text(String),
    /// An array.
    List(Vec<Value>),
    /// An error reply.
    Refused(String),
}

impl Value {
    /// Returns the string, if the reply is one.
    #[must_use]
    pub fn text(self) -> Option<String> {
        if let Value::Text(text) = self { Some(text) } else { None }
    }

    /// Returns the integer, if the reply is one.
    #[must_use]
    pub fn int(&self) -> Option<i64> {
        if let Value::Int(number) = self { Some(*number) } else { None }
    }

    /// Returns the strings in an array. Any other reply gives an empty list.
    #[must_use]
    pub fn texts(self) -> Vec<String> {
        let Value::List(list) = self else { return Vec::new() };
        list.into_iter().filter_map(Value::text).collect()
    }
}

/// A connection to a Redis server.
#[derive(Debug)]
pub struct Raw<S = TcpStream> {
    stream: BufReader<S>,
}

impl Raw {
    /// Connects, authenticates if a password is given, and selects a database.
    ///
    /// # Errors
    /// If the server cannot be reached within `limit`, or rejects the password or the database.
    pub fn connect(
        address: SocketAddr,
        password: Option<&str>,
        database: u8,
        limit: Duration,
    ) -> io::Result<Raw> {
        let mut raw = Raw::over(dial(address, limit)?);
        if let Some(password) = password {
            raw.demand(&["AUTH", password])?;
        }
        if database != 0 {
            raw.demand(&["SELECT", &database.to_string()])?;
        }
        Ok(raw)
    }
}

impl<S: Read + Write> Raw<S> {
    /// Uses an existing connection.
    pub fn over(stream: S) -> Raw<S> {
        Raw { stream: BufReader::new(stream) }
    }

    /// Sends a command and waits for its reply.
    ///
    /// # Errors
    /// If the connection fails or times out. An error reply is returned as [`Value::Refused`].
    pub fn ask(&mut self, words: &[&str]) -> io::Result<Value> {
        self.stream.get_mut().write_all(&resp::command(words))?;
        self.read_reply()
    }

    /// Like [`ask`](Raw::ask), but treats an error reply as an error.
    ///
    /// # Errors
    /// If the connection fails or times out, or the server replies with an error.
    pub fn demand(&mut self, words: &[&str]) -> io::Result<Value> {
        match self.ask(words)? {
            Value::Refused(reason) => Err(io::Error::other(format!("{}: {reason}", words[0]))),
            value => Ok(value),
        }
    }

    fn read_reply(&mut self) -> io::Result<Value> {
        let mut bytes = Vec::new();
        // Every element ends with a line, so this never reads into the next one.
        let element = loop {
            if self.stream.read_until(b'\n', &mut bytes)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            if let Some((element, _)) = Element::parse(&bytes) {
                break element;
            }
        };
        let text = String::from_utf8_lossy(element.text().unwrap_or_default()).into_owned();
        Ok(match element {
            Element::Null => Value::Nil,
            Element::Integer(_) => Value::Int(text.parse().map_err(|_| malformed(&text))?),
            Element::Text(_) => Value::Text(text),
            Element::Error(_) => Value::Refused(text),
            Element::Aggregate(count) => {
                Value::List((0..count).map(|_| self.read_reply()).collect::<io::Result<_>>()?)
            }
            Element::Other(_) => return Err(malformed(&text)),
        })
    }
}

fn malformed(line: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("invalid reply from a Redis server: {line:?}"))
}
