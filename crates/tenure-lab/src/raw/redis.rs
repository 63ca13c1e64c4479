//! A blocking Redis client that speaks RESP2.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use super::dial;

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
        let mut request = format!("*{}\r\n", words.len());
        for word in words {
            request.push_str(&format!("${}\r\n{word}\r\n", word.len()));
        }
        self.stream.get_mut().write_all(request.as_bytes())?;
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
        let mut line = String::new();
        if self.stream.read_line(&mut line)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let line = line.trim_end();
        let (kind, rest) = line.split_at_checked(1).ok_or_else(|| malformed(line))?;
        let number = || rest.parse::<i64>().map_err(|_| malformed(line));
        Ok(match kind {
            "+" => Value::Text(rest.to_owned()),
            "-" => Value::Refused(rest.to_owned()),
            ":" => Value::Int(number()?),
            "$" => match usize::try_from(number()?) {
                Err(_) => Value::Nil,
                Ok(length) => {
                    let mut bytes = vec![0; length + 2];
                    self.stream.read_exact(&mut bytes)?;
                    bytes.truncate(length);
                    Value::Text(String::from_utf8_lossy(&bytes).into_owned())
                }
            },
            "*" => match number()? {
                ..0 => Value::Nil,
                length => Value::List((0..length).map(|_| self.read_reply()).collect::<io::Result<_>>()?),
            },
            _ => return Err(malformed(line)),
        })
    }
}

fn malformed(line: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("invalid reply from a Redis server: {line:?}"))
}
