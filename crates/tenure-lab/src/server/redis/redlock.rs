//! Prepares a server for its part in Redlock.

use std::io;

use super::RedisServer;

impl RedisServer {
    /// The Redis key under which a server stores its voting state.
    pub const VOTER_KEY: &str = "tenure:voter";

    /// Marks the server as new. It cannot have lost any locks, so it may vote without the usual wait after a start.
    ///
    /// # Errors
    /// If the server does not reply.
    pub fn declare_new(&self) -> io::Result<()> {
        let info = self.demand(&["INFO", "server"])?.text().unwrap_or_default();
        let run_id = info.lines().find_map(|line| line.strip_prefix("run_id:"));
        let run_id = run_id.ok_or_else(|| io::Error::other("the server's INFO has no run_id"))?;
        self.demand(&["SET", RedisServer::VOTER_KEY, &format!("{run_id}:0:0")]).map(drop)
    }
}
