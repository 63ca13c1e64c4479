//! Checks whether the installed procedures are current.

use sqlx::mysql::{MySqlConnection, MySqlRow};
use sqlx::{Executor as _, Row as _};

use super::failure::failure;
use super::schema::{self, RELATIONS, REVISION, REVISION_PREFIX};
use crate::base::error::Result;
use crate::engine_common::sql::revision::reject_outdated;

/// Lists the installed procedures. A user sees those for which it has a privilege, such as `EXECUTE`.
pub(super) const PROCEDURES: &str = "select routine_name, routine_comment, definer from information_schema.routines \
                          where routine_schema = database() and routine_type = 'PROCEDURE'";

/// The state of Tenure's schema in a database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Installation {
    /// Whether all tables exist, all procedures have this revision or a later one, and their definer exists.
    pub is_current: bool,
    /// Whether a visible procedure has an earlier revision, so that acquires are rejected.
    pub has_earlier_revision: bool,
    /// Whether the procedures are current and their definer is known to be able to write despite `read_only`.
    pub definer_ignores_read_only: bool,
}

impl Installation {
    /// Inspects the connection's database.
    ///
    /// # Errors
    /// `Unavailable` if the server does not reply.
    pub async fn read(connection: &mut MySqlConnection) -> Result<Installation> {
        read(connection).await.map_err(|error| failure(&error).surely())
    }
}

async fn read(connection: &mut MySqlConnection) -> sqlx::Result<Installation> {
    let procedures = parse(&connection.fetch_all(PROCEDURES).await?)?;
    let has_earlier_revision = outdated_revision(&procedures).is_some();
    let not_current =
        Installation { is_current: false, has_earlier_revision, definer_ignores_read_only: false };
    // With one definer, one successful call proves that the definer of every procedure exists.
    let is_complete = procedures.len() == schema::procedures().count()
        && procedures.windows(2).all(|pair| pair[0].definer == pair[1].definer);
    if has_earlier_revision || !is_complete {
        return Ok(not_current);
    }
    let status = match connection.fetch_all("call tenure_status()").await {
        Ok(rows) => rows.into_iter().next().ok_or(sqlx::Error::RowNotFound)?,
        // The definer is missing or has lost its privileges.
        Err(sqlx::Error::Database(_)) => return Ok(not_current),
        Err(error) => return Err(error),
    };
    let relations: i64 = status.try_get_unchecked("relations")?;
    Ok(Installation {
        is_current: usize::try_from(relations) == Ok(RELATIONS.len())
            && status.try_get_unchecked::<i64, _>("has_rates")? > 0,
        has_earlier_revision,
        definer_ignores_read_only: status.try_get_unchecked::<i64, _>("ignores_read_only")? > 0,
    })
}

/// Fails if the reply to [`PROCEDURES`] has a procedure of an earlier revision.
pub(super) fn check_revision(reply: Result<Vec<MySqlRow>>) -> Result<()> {
    let procedures = reply.and_then(|rows| parse(&rows).map_err(|error| failure(&error)));
    reject_outdated(procedures.map(|procedures| outdated_revision(&procedures).map(i64::from)), REVISION)
}

/// Returns the names of the procedures that this user need not replace. On MySQL, that would discard their grants.
pub(super) async fn procedures_to_keep(connection: &mut MySqlConnection) -> sqlx::Result<Vec<String>> {
    let user: String = connection.fetch_one("select current_user()").await?.try_get_unchecked(0)?;
    let mut procedures = parse(&connection.fetch_all(PROCEDURES).await?)?;
    procedures.retain(|procedure| procedure.revision >= REVISION && procedure.definer == user);
    Ok(procedures.into_iter().map(|procedure| procedure.name).collect())
}

struct Procedure {
    name: String,
    revision: u32,
    definer: String,
}

/// Returns Tenure's procedures among the rows of [`PROCEDURES`].
fn parse(rows: &[MySqlRow]) -> sqlx::Result<Vec<Procedure>> {
    let mut procedures = Vec::new();
    for row in rows {
        let name: String = row.try_get_unchecked(0)?;
        if schema::procedures().any(|ours| ours == name) {
            let comment: String = row.try_get_unchecked(1)?;
            let revision = comment.strip_prefix(REVISION_PREFIX).and_then(|number| number.parse().ok());
            // Procedures of revision 1 have no comment.
            procedures.push(Procedure {
                name,
                revision: revision.unwrap_or(1),
                definer: row.try_get_unchecked(2)?,
            });
        }
    }
    Ok(procedures)
}

/// Returns the lowest revision, if it is an earlier one.
fn outdated_revision(procedures: &[Procedure]) -> Option<u32> {
    procedures.iter().map(|procedure| procedure.revision).filter(|revision| *revision < REVISION).min()
}
