//! The requests that hold nothing: inspection, forced release, observation and the controls of the test store.

use std::pin::pin;
use std::time::Duration;

use futures_util::StreamExt as _;
use tenure::engine::Moment;
use tenure::{Key, Tenure};

use super::Server;
use super::connector::Patience;
use super::event::{Event, Outcome, Problem};
use super::reply::{Commands, Reply, interruption};
use super::request::Query;
use crate::commands::hold::boot_millis;
use crate::commands::jobs;
use crate::commands::who::row::{HolderRow, Row};

/// Serves a query. Only `observe` and `prune` can be cancelled, because the others end by themselves.
pub(super) async fn serve(server: &Server, client: u32, query: Query, reply: Reply, mut commands: Commands) {
    let tenure = || server.store.client(client, Patience::Fail(Some(Duration::ZERO)));
    let outcome = match query {
        Query::Ping => Ok(Outcome::Clock { boot_ms: boot_millis(Moment::now()) }),
        Query::Inspect { key } => async { inspect(&tenure().await?, &key).await }.await,
        Query::ForceRelease { key, owners } => {
            async { force_release(&tenure().await?, &key, owners.as_deref()).await }.await
        }
        Query::List { prefix, limit } => {
            let listing =
                async { Ok::<_, Problem>(tenure().await?.list_held(&prefix, limit as usize).await?) };
            return match listing.await {
                Ok(listing) => {
                    let keys = listing.keys.iter().map(Key::as_str).collect();
                    reply.finish(&Event::Done(Outcome::Listed { keys, complete: listing.complete }));
                }
                Err(problem) => reply.fail(problem),
            };
        }
        Query::JobStatus { key } => {
            return match async { Ok::<_, Problem>(tenure().await?.job_status(&key).await?) }.await {
                Ok(status) => {
                    let status = status.as_ref().map(|status| Box::new(jobs::json::fields(status)));
                    reply.finish(&Event::Done(Outcome::Job { status }));
                }
                Err(problem) => reply.fail(problem),
            };
        }
        Query::Observe { key } => {
            let event = tokio::select! {
                event = interruption(&mut commands) => event,
                problem = observe(server, client, &key, &reply) => Event::Failed(problem),
            };
            return reply.finish(&event);
        }
        Query::Prune { idle } => {
            let pruning = async { Ok::<_, Problem>(tenure().await?.prune(idle).await?) };
            tokio::select! {
                event = interruption(&mut commands) => return reply.finish(&event),
                pruned = pruning => pruned.map(|it| Outcome::Pruned { keys: it.keys, records: it.records }),
            }
        }
        Query::TakeAway { key } => take_away(server, &key).await,
        Query::SetAvailable(available) => server.store.test_store().map(|store| {
            store.set_available(available);
            Outcome::Nothing {}
        }),
    };
    reply.finish(&outcome.map_or_else(Event::Failed, Event::Done));
}

async fn inspect(tenure: &Tenure, key: &str) -> Result<Outcome<'static>, Problem> {
    let view = tenure.inspect(key).await?;
    Ok(Outcome::Inspected(Row::of(&Key::new(key)?, tenure.guarantees().engine, &view)))
}

/// Removes the current holders. With `owners`, a holder that has acquired the key since an inspection keeps it.
async fn force_release(
    tenure: &Tenure,
    key: &str,
    owners: Option<&[String]>,
) -> Result<Outcome<'static>, Problem> {
    let mut holders = tenure.inspect(key).await?.holders;
    if let Some(owners) = owners {
        holders.retain(|holder| holder.owner.is_some_and(|owner| owners.contains(&owner.to_string())));
    }
    let removed = tenure.force_release(key, &holders).await?;
    Ok(Outcome::Removed { removed: removed.iter().map(HolderRow::of).collect() })
}

async fn take_away(server: &Server, key: &str) -> Result<Outcome<'static>, Problem> {
    server.store.test_store()?.take_away(key).await?;
    Ok(Outcome::Nothing {})
}

/// Reports the leader and each change, until an error occurs that retrying cannot fix.
async fn observe(server: &Server, client: u32, key: &str, reply: &Reply) -> Problem {
    let tenure = match server.store.client(client, Patience::Continue(None)).await {
        Ok(tenure) => tenure,
        Err(problem) => return problem,
    };
    let mut changes = pin!(tenure.election(key).observe());
    let mut has_read = false;
    while let Some(observed) = changes.next().await {
        has_read |= observed.is_ok();
        match observed {
            Ok(leader) => reply.send(&Event::Leader { leader: leader.map(Into::into) }),
            Err(error) if is_transient(&error) || (has_read && error.is_schema_missing()) => {
                reply.send(&Event::Unknown(error.into()))
            }
            Err(error) => return error.into(),
        }
        // The stream reads the leader only when it is polled, so the next event has the newest state.
        server.output.until_flowing().await;
    }
    Problem::closed()
}

fn is_transient(error: &tenure::Error) -> bool {
    matches!(error.kind(), tenure::ErrorKind::Unavailable | tenure::ErrorKind::Internal)
}
