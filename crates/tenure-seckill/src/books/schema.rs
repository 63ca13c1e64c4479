//! The tables, and what the three databases write differently.

use crate::sale::State;

/// Which database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Dialect {
    Postgres,
    Mysql,
    Sqlite,
}

/// `{text}` is the end of a table that holds names.
const TABLES: [&str; 6] = [
    "create table if not exists seckill_sales (
        id varchar(64) not null primary key, opens_at bigint not null, closes_at bigint not null,
        most_per_order bigint not null, pay_within bigint not null){text}",
    "create table if not exists seckill_stock (
        sale varchar(64) not null, item varchar(64) not null,
        available bigint not null check (available >= 0), version bigint not null,
        primary key (sale, item)){text}",
    // Of the live orders of a sale each buyer has one; of the others `live` is null.
    "create table if not exists seckill_orders (
        number varchar(36) not null primary key, sale varchar(64) not null, buyer varchar(64) not null,
        request varchar(64) not null, live varchar(64), state varchar(16) not null, pay_until bigint not null,
        unique (sale, live), unique (sale, buyer, request)){text}",
    "create table if not exists seckill_lines (
        number varchar(36) not null, item varchar(64) not null, quantity bigint not null,
        primary key (number, item)){text}",
    // Only ever added to. A repair that changes no stock is a row with delta 0.
    "create table if not exists seckill_ledger (
        sale varchar(64) not null, item varchar(64) not null, request varchar(64) not null,
        kind varchar(16) not null, delta bigint not null, number varchar(36), actor varchar(64) not null,
        reason varchar(200) not null, at bigint not null, primary key (sale, item, request, kind)){text}",
    // The largest token that a request of a buyer has used.
    "create table if not exists seckill_turns (
        sale varchar(64) not null, buyer varchar(64) not null, token bigint not null,
        primary key (sale, buyer)){text}",
];

const OVERDUE: &str = "create index seckill_overdue on seckill_orders (state, pay_until)";

impl Dialect {
    pub(super) fn of(url: &str) -> Option<Dialect> {
        match url.split_once(':')?.0 {
            "postgres" | "postgresql" => Some(Dialect::Postgres),
            "mysql" => Some(Dialect::Mysql),
            "sqlite" => Some(Dialect::Sqlite),
            _ => None,
        }
    }

    pub(super) fn tables(self) -> Vec<String> {
        let text = if self == Dialect::Mysql {
            " engine=InnoDB default charset=ascii collate=ascii_bin"
        } else {
            ""
        };
        TABLES.iter().map(|table| table.replace("{text}", text)).collect()
    }

    /// MySQL has no `if not exists` for it.
    pub(super) fn index(self) -> String {
        match self {
            Dialect::Mysql => OVERDUE.to_owned(),
            _ => OVERDUE.replace("create index", "create index if not exists"),
        }
    }

    /// A statement as this database reads it: `?` is a parameter, `{now}` the time in milliseconds, `{int}` and `{string}` what
    /// values are cast to, `{ignore}` and `{nothing}` stand around an insert of what may be there.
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

/// A state by what the table calls it.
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
