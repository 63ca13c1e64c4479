//! A database connection that both synchronous and asynchronous tests can use.

use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;

use sqlx::{AnyConnection, AssertSqlSafe, Connection, Row};

use super::TestDatabase;

/// Dropping the session closes its connection, which rolls back an open transaction.
pub(crate) struct Session {
    statements: Option<Sender<String>>,
    values: Receiver<Option<String>>,
    thread: Option<JoinHandle<()>>,
}

impl Session {
    pub(super) fn open(database: &TestDatabase) -> Session {
        let url = database.plain_url();
        let is_file = matches!(database, TestDatabase::Sqlite(_));
        let (statements, inbox) = channel::<String>();
        let (outbox, values) = channel();
        let serve = async move {
            sqlx::any::install_default_drivers();
            let mut connection = AnyConnection::connect(&url).await.unwrap();
            if is_file {
                sqlx::raw_sql("pragma busy_timeout = 60000").execute(&mut connection).await.unwrap();
            }
            for sql in inbox {
                let rows = sqlx::raw_sql(AssertSqlSafe(sql)).fetch_all(&mut connection).await.unwrap();
                let value = rows
                    .first()
                    .map(|row| row.try_get(0).unwrap_or_else(|_| row.get::<i64, _>(0).to_string()));
                outbox.send(value).unwrap();
            }
            connection.close().await.unwrap();
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let thread = std::thread::spawn(move || runtime.block_on(serve));
        Session { statements: Some(statements), values, thread: Some(thread) }
    }

    /// Returns the first value of the first row, if there is one.
    pub(super) fn run(&self, sql: &str) -> Option<String> {
        self.statements.as_ref().unwrap().send(sql.to_owned()).unwrap();
        self.values.recv().unwrap_or_else(|_| panic!("the statement failed: {sql}"))
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.statements = None;
        let _ = self.thread.take().unwrap().join();
    }
}
