//! Reads PostgreSQL rows for the shared codec, whatever the width of their integer columns.

use tokio_postgres::Row;
use tokio_postgres::types::{FromSql, Type};

use crate::base::error::Result;
use crate::engine_common::sql::codec::Columns;
use crate::engine_common::sql::errors::bad_reply;

/// A value in the server's binary format.
struct RawValue<'a>(&'a [u8]);

impl<'a> FromSql<'a> for RawValue<'a> {
    fn from_sql(_: &Type, bytes: &'a [u8]) -> Result<RawValue<'a>, Box<dyn std::error::Error + Sync + Send>> {
        Ok(RawValue(bytes))
    }

    fn accepts(_: &Type) -> bool {
        true
    }
}

impl Columns for Row {
    fn number(&self, column: usize) -> Result<Option<i64>> {
        let sent: Option<RawValue<'_>> =
            self.try_get(column).map_err(|error| bad_reply(&error.to_string()))?;
        // Integers are signed and big-endian, and their width depends on their SQL type.
        let number = |RawValue(bytes): RawValue<'_>| {
            let sign = if bytes.first().is_some_and(|first| *first > 127) { -1 } else { 0 };
            bytes.iter().fold(sign, |number, byte| (number << 8) | i64::from(*byte))
        };
        Ok(sent.map(number))
    }

    fn bytes(&self, column: usize) -> Result<Option<Vec<u8>>> {
        let sent: Option<RawValue<'_>> =
            self.try_get(column).map_err(|error| bad_reply(&error.to_string()))?;
        Ok(sent.map(|RawValue(bytes)| bytes.to_vec()))
    }
}
