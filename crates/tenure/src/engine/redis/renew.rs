//! Renews locks and refreshes queue entries on one server.

use futures_util::future::try_join_all;

use super::Redis;
use super::connection::{Connection, Request};
use super::lock::names::Names;
use super::lock::replies::{Reply, parse_reply};
use super::lock::requests;
use super::lock::scripts::RENEW;
use super::resp::{Encoder, Value};
use super::server_error::{is_no_script, unexpected};
use crate::base::error::Result;
use crate::contract::{LockEntry, Renewed};

/// The maximum number of renewals in one request.
const MAX_RENEWALS_PER_REQUEST: usize = 256;
const MAX_RENEWAL_REQUESTS_IN_FLIGHT: usize = 16;

/// How a request names its script.
#[derive(Clone, Copy)]
enum ScriptForm {
    Hash,
    /// The first call carries the source, which also caches the script for the calls after it.
    Source,
}

impl Redis {
    /// Returns one reply per entry, or an error if the connection has failed.
    pub(super) async fn renew_on(
        &self,
        connection: &Connection,
        entries: &[LockEntry],
    ) -> Result<Vec<Renewed>> {
        if self.is_cluster_node() {
            connection.ensure_repl_id().await?;
        }
        let server_changes = self.group.server_changes();
        let sent = self.background.now();
        let mut renewed = self.renew_on_server(connection, entries).await?;
        let latency = self.background.now().since(sent);
        if self.renewals.is_spare(connection) {
            self.commands.check_socket();
        }
        let is_kept = |renewed: &Renewed| matches!(renewed, Renewed::Kept(_));
        // If replicas do not acknowledge a renewal in time, its outcome is unknown, and the lease is not extended.
        if let Some(at) = renewed.iter().position(is_kept)
            && let Err(error) =
                self.confirm_renewal(connection, latency, server_changes, &entries[at].key).await
        {
            for kept in renewed.iter_mut().filter(|renewed| is_kept(renewed)) {
                *kept = Renewed::Unknown(error.clone());
            }
        }
        Ok(renewed)
    }

    /// Renews without waiting for replicas.
    async fn renew_on_server(&self, connection: &Connection, entries: &[LockEntry]) -> Result<Vec<Renewed>> {
        let valid: Vec<_> =
            entries.iter().filter_map(|entry| Some((entry, self.names(&entry.key).ok()?))).collect();
        let mut answers = Vec::with_capacity(valid.len());
        for round in valid.chunks(MAX_RENEWALS_PER_REQUEST * MAX_RENEWAL_REQUESTS_IN_FLIGHT) {
            let chunks = round.chunks(MAX_RENEWALS_PER_REQUEST);
            let batches: Vec<_> = chunks.map(|batch| self.renew_batch(connection, batch)).collect();
            for replies in try_join_all(batches).await? {
                answers.extend(replies.list()?.iter().map(parse_reply));
            }
        }
        // A key without valid names was not sent, so it has no answer and reports its own error.
        let mut answers = answers.into_iter();
        let mut answer =
            |key| self.names(key).and_then(|_| answers.next().unwrap_or_else(|| Err(unexpected(&[]))));
        Ok(entries.iter().map(|entry| self.renewed(entry, answer(&entry.key))).collect())
    }

    async fn renew_batch(&self, connection: &Connection, batch: &[(&LockEntry, Names<'_>)]) -> Result<Value> {
        let replies = connection.request(self.renewal_request(connection, batch, ScriptForm::Hash)).await?;
        if !replies.list()?.iter().any(is_no_script) {
            return Ok(replies);
        }
        // If this cannot be sent, the request after it reports why.
        let _ = connection.send(Request::one(RENEW.load()).into_renewal());
        // Renewal is idempotent, so the whole batch is sent again.
        connection.request(self.renewal_request(connection, batch, ScriptForm::Source)).await
    }

    fn renewal_request(
        &self,
        connection: &Connection,
        entries: &[(&LockEntry, Names<'_>)],
        script: ScriptForm,
    ) -> Request {
        let mut out = Encoder::with_capacity(entries.len() * 400);
        let mut repl_id = None;
        for (entry, names) in entries {
            let counter = self.counter(names, connection);
            repl_id = counter.repl_id;
            requests::renew(&mut out, *names, entry, &counter);
        }
        let bytes = match script {
            ScriptForm::Hash => out.into_bytes(),
            ScriptForm::Source => RENEW.with_source(&out.into_bytes()),
        };
        Request { repl_id, ..Request::several(bytes, entries.len()) }.into_renewal()
    }

    fn renewed(&self, entry: &LockEntry, answer: Result<Reply>) -> Renewed {
        match answer {
            Ok(Reply::Kept(ttl)) => Renewed::Kept(ttl),
            Ok(Reply::Busy(blocker)) => {
                let wake = self.mailboxes.listen_again(entry.owner);
                Renewed::Waiting(self.busy(blocker, entry.term, wake))
            }
            Ok(Reply::Lost) => {
                self.mailboxes.entry_lost(entry.owner);
                Renewed::Lost
            }
            Ok(Reply::Granted(_) | Reply::ModeConflict(_)) => Renewed::Unknown(unexpected(&[])),
            Err(error) => Renewed::Unknown(error),
        }
    }
}
