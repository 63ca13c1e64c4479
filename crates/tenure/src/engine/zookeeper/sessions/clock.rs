//! The two uses of the server's clock, both of which go through the engine's home node.
//!
//! The *token offset* is the creation time of that node in Unix microseconds. A raw fencing token is a transaction id
//! plus this offset, so tokens keep increasing when an ensemble loses all its data and its transaction ids restart.
//!
//! ZooKeeper has no request for the *current time*. The client learns it from the modification time of a node that it
//! has just written, and extrapolates with its own clock. A client that may only read cannot do that. It acquires no
//! lock either, so its own wall clock, which it uses instead, decides nothing.

use std::time::{Duration, SystemTime};

use super::{Dispatch, Session, Sessions};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::time::Moment;
use crate::engine::zookeeper::client::failure::malformed_reply;
use crate::engine::zookeeper::client::proto::{CreateMode, Read, ReadResult, Write, WriteResult, code};

/// The data of the home node, for operators who come across it.
const HOME_DATA: &[u8] =
    b"Tenure counts its fencing tokens from the time at which this node was made. Do not delete it.";
/// How often the client tries to read the home node, creating it each time it is missing.
const MAX_HOME_ATTEMPTS: usize = 3;
/// How long a reading of the server's clock is used. The two clocks drift apart very little in this time.
const MAX_READING_AGE: Duration = Duration::from_secs(3600);

/// A reading of the server's clock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClockReading {
    server_unix_ms: i64,
    taken_at: Moment,
    /// Whether this machine's wall clock stands in for the server's.
    is_local: bool,
}

impl ClockReading {
    #[allow(
        clippy::disallowed_types,
        clippy::disallowed_methods,
        reason = "a client that may only read has no other source of the time"
    )]
    fn local(taken_at: Moment) -> ClockReading {
        let unix = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        ClockReading {
            server_unix_ms: i64::try_from(unix.as_millis()).unwrap_or(i64::MAX),
            taken_at,
            is_local: true,
        }
    }
}

impl Sessions {
    /// Like [`token_offset`](Sessions::token_offset), but returns `None` if a quota or an ACL prevents the creation of
    /// the home node. No token has been issued in that case, and the locks of other programs can still be inspected.
    pub(crate) async fn token_offset_if_any(&self, session: &Session) -> Result<Option<u64>> {
        match self.token_offset(session).await {
            Err(error) if error.kind() == ErrorKind::Full => Ok(None),
            Err(error) if error.kind() == ErrorKind::Denied && self.lacks_only_home(session).await => {
                Ok(None)
            }
            offset => offset.map(Some),
        }
    }

    /// Whether this client can read the URL's path, and finds no home node there.
    async fn lacks_only_home(&self, session: &Session) -> bool {
        let names = &self.connector.options.names;
        let results = session.read(vec![Read::Data(names.root().to_owned()), Read::Data(names.home())]).await;
        matches!(results.as_deref(), Ok([ReadResult::Data(..), ReadResult::Failed(code::NO_NODE)]))
    }

    /// The offset that turns a transaction id into a raw token. It is cached for each session, because no session
    /// survives the data loss that changes it.
    pub(crate) async fn token_offset(&self, session: &Session) -> Result<u64> {
        let cached = || session.token_offset.get().copied();
        if let Some(offset) = cached() {
            return Ok(offset);
        }
        let attempt = async {
            let offset = match cached() {
                Some(offset) => offset,
                None => self.read_token_offset(session).await?,
            };
            Ok(*session.token_offset.get_or_init(|| offset))
        };
        self.reading_offset.run(Box::pin(attempt)).await
    }

    async fn read_token_offset(&self, session: &Session) -> Result<u64> {
        let home = self.connector.options.names.home();
        for _ in 0..MAX_HOME_ATTEMPTS {
            match session.read_one(Read::Data(home.clone())).await?.data()? {
                Some((_, stat)) => {
                    return Ok(u64::try_from(stat.ctime).unwrap_or_default().saturating_mul(1000));
                }
                None => {
                    self.require_acl(session).await?;
                    session.create_with_ancestors(&home, CreateMode::Persistent, HOME_DATA).await?;
                }
            }
        }
        let what = "another client keeps deleting the _tenure node, on which fencing tokens depend";
        Err(Error::new(ErrorKind::Unavailable, what))
    }

    /// Records the server's clock from a transaction whose last operation has set a node's data.
    pub(crate) fn record_time(&self, results: &[WriteResult]) -> Result<ClockReading> {
        let Some(WriteResult::Set(stat)) = results.last() else { return Err(malformed_reply()) };
        let taken_at = self.connector.background.now();
        let reading = ClockReading { server_unix_ms: stat.mtime, taken_at, is_local: false };
        *self.clock.lock() = Some(reading);
        Ok(reading)
    }

    /// The time that has passed since `unix_ms`, by the server's clock.
    pub(crate) async fn elapsed_since(&self, session: &Session, unix_ms: i64) -> Result<Duration> {
        let background = &self.connector.background;
        let cached = *self.clock.lock();
        let now = background.now();
        // Without an ACL for its nodes, the client has never acquired a lock.
        let only_reads = self.connector.acl.get().is_empty();
        let is_usable = |reading: &ClockReading| {
            now.since(reading.taken_at) < MAX_READING_AGE && (only_reads || !reading.is_local)
        };
        let reading = match cached.filter(is_usable) {
            Some(reading) => reading,
            None => {
                let write = Write::SetData(self.connector.options.names.home(), HOME_DATA.to_vec());
                match session.write(Dispatch::Alone, vec![write]).await {
                    Err(failure) if failure.is(code::NO_AUTH) && only_reads => {
                        *self.clock.lock().insert(ClockReading::local(background.now()))
                    }
                    written => self.record_time(&written?.writes)?,
                }
            }
        };
        let from_millis = |millis: i64| Duration::from_millis(u64::try_from(millis).unwrap_or_default());
        let server_now = from_millis(reading.server_unix_ms) + background.now().since(reading.taken_at);
        // The estimate of the server's time lags slightly, so `unix_ms` may be later.
        Ok(server_now.saturating_sub(from_millis(unix_ms)))
    }
}
