//! The tables, and the differences between the three SQL dialects.

use crate::sale::State;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Dialect {
    Postgres,
    Mysql,
    Sqlite,
}

/// The tables of format 1. `{text}` stands for the table options that make names compare byte by byte.
const TABLES: [&str; 6] = [
    "create table if not exists seckill_sales (
        id varchar(64) not null primary key, opens_at bigint not null, closes_at bigint not null,
        most_per_order bigint not null, pay_within bigint not null){text}",
    "create table if not exists seckill_stock (
        sale varchar(64) not null, item varchar(64) not null,
        available bigint not null check (available >= 0), version bigint not null,
        primary key (sale, item)){text}",
    // `live` is the buyer while the order holds its units, and null afterwards. So a buyer has one live order in a
    // sale.
    "create table if not exists seckill_orders (
        number varchar(36) not null primary key, sale varchar(64) not null, buyer varchar(64) not null,
        request varchar(64) not null, live varchar(64), state varchar(16) not null, pay_until bigint not null,
        unique (sale, live), unique (sale, buyer, request)){text}",
    "create table if not exists seckill_lines (
        number varchar(36) not null, item varchar(64) not null, quantity bigint not null,
        primary key (number, item)){text}",
    // Append-only. An event that changes no stock, such as a cache repair, has a delta of 0.
    "create table if not exists seckill_ledger (
        sale varchar(64) not null, item varchar(64) not null, request varchar(64) not null,
        kind varchar(16) not null, delta bigint not null, number varchar(36), actor varchar(64) not null,
        reason varchar(200) not null, at bigint not null, primary key (sale, item, request, kind)){text}",
    // The highest fencing token that a request of each buyer has used.
    "create table if not exists seckill_turns (
        sale varchar(64) not null, buyer varchar(64) not null, token bigint not null,
        primary key (sale, buyer)){text}",
];

/// The tables that format 2 adds. Nodes that know only format 1 ignore them.
const ADDED_TABLES: [&str; 4] = [
    // `bypass_until` is null until a node writes orders without the cache in this epoch.
    "create table if not exists seckill_epochs (
        sale varchar(64) not null primary key, epoch bigint not null, opened_at bigint not null,
        bypass_until bigint){text}",
    "create table if not exists seckill_new_events (
        id {serial}, number varchar(36) not null, sale varchar(64) not null, buyer varchar(64) not null,
        state varchar(16) not null, at bigint not null){text}",
    // `place` is the event's position, which is a keyword of SQL.
    "create table if not exists seckill_events (
        place bigint not null primary key, number varchar(36) not null, sale varchar(64) not null,
        buyer varchar(64) not null, state varchar(16) not null, at bigint not null){text}",
    // One row with the position of the last event.
    "create table if not exists seckill_feed (slot bigint not null primary key, last_place bigint not null){text}",
];

/// The columns that format 2 adds to `seckill_stock`. `purchase/mod.rs` explains how they reject late writes.
pub(super) const ADDED_STOCK_COLUMNS: [&str; 2] = ["epoch", "barrier"];

/// One row with a random id. The table holds no data of the shop, and is created again if it is missing.
const IDENTITY_TABLE: &str = "create table if not exists seckill_identity (slot bigint not null primary key, id varchar(36) not null){text}";

pub(super) const OVERDUE_INDEX: &str = "seckill_overdue";

impl Dialect {
    pub(super) fn of(url: &str) -> Option<Dialect> {
        match url.split_once(':')?.0 {
            "postgres" | "postgresql" => Some(Dialect::Postgres),
            "mysql" => Some(Dialect::Mysql),
            "sqlite" => Some(Dialect::Sqlite),
            _ => None,
        }
    }

    /// Returns the name of each table, and the statement that creates it.
    pub(super) fn tables(self) -> impl Iterator<Item = (&'static str, String)> {
        let name = |table: &'static str| table.split(' ').find(|word| word.starts_with("seckill_"));
        let tables = TABLES.into_iter().chain(ADDED_TABLES);
        tables.map(move |table| (name(table).unwrap_or_default(), self.with_table_options(table)))
    }

    pub(super) fn identity_table(self) -> String {
        self.with_table_options(IDENTITY_TABLE)
    }

    fn with_table_options(self, table: &str) -> String {
        let options = match self {
            Dialect::Mysql => " engine=InnoDB default charset=ascii collate=ascii_bin",
            Dialect::Postgres | Dialect::Sqlite => "",
        };
        let serial = match self {
            Dialect::Postgres => "bigint generated always as identity primary key",
            Dialect::Mysql => "bigint not null auto_increment primary key",
            Dialect::Sqlite => "integer primary key",
        };
        table.replace("{text}", options).replace("{serial}", serial)
    }

    /// Returns a query for the names of the tables, the indexes and the columns of `seckill_stock`. It looks only where
    /// an unqualified `create table` would.
    pub(super) fn catalog(self) -> &'static str {
        match self {
            Dialect::Postgres => {
                "with own as (
                     select c.oid, c.relname from pg_class c join pg_namespace n on n.oid = c.relnamespace
                     where n.nspname = current_schema() and c.relname like 'seckill%')
                 select relname::text from own
                 union all
                 select attname::text from pg_attribute join own on own.oid = attrelid where relname = 'seckill_stock'"
            }
            Dialect::Mysql => {
                "select cast(table_name as char) from information_schema.tables
                 where table_schema = database() and table_name like 'seckill%'
                 union all
                 select cast(index_name as char) from information_schema.statistics
                 where table_schema = database() and table_name = 'seckill_orders'
                 union all
                 select cast(column_name as char) from information_schema.columns
                 where table_schema = database() and table_name = 'seckill_stock'"
            }
            Dialect::Sqlite => {
                "select name from sqlite_master union all select name from pragma_table_info('seckill_stock')"
            }
        }
    }

    /// Translates a statement. `?` is a parameter, `{now}` is the time in milliseconds, and `{int}` and `{string}` are
    /// the types of casts. `insert {ignore} … {nothing}` skips a row that already exists.
    pub(super) fn sql(self, text: &str) -> String {
        const NOTHING: &str = "on conflict do nothing";
        let (now, int, string, ignore, nothing) = match self {
            Dialect::Postgres => {
                ("(extract(epoch from clock_timestamp()) * 1000)::bigint", "bigint", "text", "", NOTHING)
            }
            Dialect::Mysql => {
                ("cast(unix_timestamp(now(3)) * 1000 as signed)", "signed", "char", "ignore", "")
            }
            Dialect::Sqlite => {
                ("cast(unixepoch('subsec') * 1000 as integer)", "integer", "text", "", NOTHING)
            }
        };
        let text = text.replace("{now}", now).replace("{int}", int).replace("{string}", string);
        let text = text.replace("{ignore}", ignore).replace("{nothing}", nothing);
        if self != Dialect::Postgres {
            return text;
        }
        let mut numbered = String::with_capacity(text.len() + 16);
        for (number, part) in text.split('?').enumerate() {
            if number > 0 {
                numbered.push_str(&format!("${number}"));
            }
            numbered.push_str(part);
        }
        numbered
    }
}

/// Returns `count` parameters, separated by commas.
pub(super) fn placeholders(count: usize) -> String {
    vec!["?"; count].join(", ")
}

/// Parses the state of an order as it is stored.
pub(super) fn state(name: &str) -> State {
    State::ALL.into_iter().find(|state| state.name() == name).unwrap_or(State::Cancelled)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_are_numbered_for_postgres_only() {
        let text = "select {now} where a = ? and b = ?";
        assert!(Dialect::Postgres.sql(text).ends_with("a = $1 and b = $2"));
        assert!(Dialect::Mysql.sql(text).ends_with("a = ? and b = ?"));
    }
}
