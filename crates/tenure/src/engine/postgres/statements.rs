//! Builds the calls to the schema's functions, with their typed parameters.

use tokio_postgres::types::{ToSql, Type};

use super::options::Options;
use crate::contract::LockEntry;
use crate::engine_common::batch::Request;
use crate::engine_common::sql::codec::renewal_verdict::{LOST, WAITS};
use crate::engine_common::sql::codec::{Arguments, micros, owner_bytes};
use crate::engine_common::sql::timeouts::lock_timeout;

/// Builds the statements of one client.
#[derive(Debug)]
pub(super) struct Statements {
    pub(super) options: Options,
    /// The channel on which this client listens, or an empty string behind a pooler.
    pub(super) channel: String,
    pub(super) host: String,
}

impl Statements {
    /// Builds a call in whose text `@` stands for the schema. The text must be a query without a `where` clause.
    pub(super) fn call(&self, text: &str, values: Vec<Value>) -> Call {
        let sql = self.options.sql(text);
        if !self.channel.is_empty() {
            return Call::new(sql, values);
        }
        // A pooler's sessions are not set up, so each transaction applies the settings itself. The server evaluates a
        // condition that depends on no row before it calls the function.
        let timeout = lock_timeout(self.options.timeout).as_millis();
        let settings = format!(
            "set_config('lock_timeout', '{timeout}', true) || set_config('client_min_messages', 'warning', true)"
        );
        Call::new(format!("{sql} where (select {settings}) is not null"), values)
    }

    /// Builds a batch without requests, which sends the deferred notifications. Its text and parameter types are also
    /// used to prepare the statement.
    pub(super) fn empty_batch(&self) -> Call {
        self.batch(&[], false)
    }

    /// Builds the call for a batch. `alone` allows its single request to wait for a locked row.
    pub(super) fn batch(&self, requests: &[Request], alone: bool) -> Call {
        let text = "select * from @.fly($1,$2,$3,$4,$5,$6,$7,$8,$9,$10,$11,$12)";
        let defers = requests.iter().any(|request| self.defers_notifications(request));
        let follow_up = defers.then(|| Box::new(self.empty_batch()));
        Call { follow_up, ..self.call(text, self.batch_values(requests, alone)) }
    }

    /// Returns whether a request's batch notifies after its commit. Only releases are worth the second statement,
    /// because other requests rarely hand a lock off. Behind a pooler, the next statement may run in another session.
    fn defers_notifications(&self, request: &Request) -> bool {
        matches!(request, Request::Release(_)) && !self.channel.is_empty()
    }

    /// Builds the call for an acquire request that only the holder may make.
    pub(super) fn update_lock(&self, request: &[Request; 1]) -> Call {
        let text = "select * from @.update_lock($1,$2,$3,$4,$5,$6,$7,$8,$9,$10,$11,$12)";
        self.call(text, self.batch_values(request, true))
    }

    fn batch_values(&self, requests: &[Request], alone: bool) -> Vec<Value> {
        // The columns have 32 bits. Larger permit counts saturate, which the module `permits` makes up for.
        let count = |count: u32| i32::try_from(count).unwrap_or(i32::MAX);
        let joins_or_defers =
            |request: &Request| Arguments::from(request).joins || self.defers_notifications(request);
        let flags = array(requests, joins_or_defers, Type::BOOL_ARRAY);
        let requests: Vec<Arguments<'_>> = requests.iter().map(Arguments::from).collect();
        vec![
            value(alone, Type::BOOL),
            value(self.channel.clone(), Type::TEXT),
            value(self.host.clone(), Type::TEXT),
            array(&requests, |request| request.kind, Type::INT2_ARRAY),
            array(&requests, |request| self.options.row(request.key), Type::TEXT_ARRAY),
            array(&requests, |request| owner_bytes(request.owner), Type::BYTEA_ARRAY),
            array(&requests, |request| request.mode, Type::INT2_ARRAY),
            array(&requests, |request| count(request.take), Type::INT4_ARRAY),
            array(&requests, |request| count(request.total), Type::INT4_ARRAY),
            array(&requests, |request| request.ttl, Type::INT8_ARRAY),
            array(&requests, |request| request.value.to_vec(), Type::BYTEA_ARRAY),
            flags,
        ]
    }

    /// Builds a renewal of no locks. It also names the function and the table that only the renewals of shared or
    /// contended locks reach, because the server checks their privileges even if there are no rows.
    pub(super) fn renewal_probe(&self) -> Call {
        let text = "with unchanged as (update @.holds set until = until where false) \
                    select 1 from @.renew('', '{}', '{}', '{}') r, @.refresh('', '', '', r.left_us, 0)";
        self.call(text, Vec::new())
    }

    pub(super) fn renew(&self, entries: &[LockEntry]) -> Call {
        self.call("select * from @.renew($1,$2,$3,$4)", self.renewal_values(entries))
    }

    /// Builds the renewal of one key's entries, which waits for that key's row.
    pub(super) fn renew_alone(&self, entries: &[LockEntry]) -> Call {
        self.call("select * from @.renew_alone($1,$2,$3,$4)", self.renewal_values(entries))
    }

    fn renewal_values(&self, entries: &[LockEntry]) -> Vec<Value> {
        vec![
            value(self.channel.clone(), Type::TEXT),
            array(entries, |entry| self.options.row(&entry.key), Type::TEXT_ARRAY),
            array(entries, |entry| owner_bytes(entry.owner), Type::BYTEA_ARRAY),
            array(entries, |entry| micros(entry.term), Type::INT8_ARRAY),
        ]
    }

    /// Builds a query for the positions of queue entries, whose reply has the format of a renewal's.
    pub(super) fn poll(&self, entries: &[LockEntry]) -> Call {
        let text = format!(
            "select request.at, case when entry.seq is null then {LOST} else {WAITS} end, null, \
                 @.before(entry.key, entry.seq, @.clock()), null, null \
             from unnest($1, $2) with ordinality request(key, owner, at) \
             left join @.places entry on entry.key = request.key and entry.owner = request.owner"
        );
        let values = vec![
            array(entries, |entry| self.options.row(&entry.key), Type::TEXT_ARRAY),
            array(entries, |entry| owner_bytes(entry.owner), Type::BYTEA_ARRAY),
        ];
        self.call(&text, values)
    }
}

/// One parameter of a statement, and its SQL type.
pub(super) type Value = (Box<dyn ToSql + Sync + Send>, Type);

pub(super) fn value(value: impl ToSql + Sync + Send + 'static, kind: Type) -> Value {
    (Box::new(value), kind)
}

/// Builds an array parameter from one field of each item.
pub(super) fn array<T, V: ToSql + Sync + Send + 'static>(
    items: &[T],
    field: impl Fn(&T) -> V,
    kind: Type,
) -> Value {
    value(items.iter().map(field).collect::<Vec<V>>(), kind)
}

/// A statement and its parameters.
pub(super) struct Call {
    pub(super) sql: String,
    pub(super) values: Vec<Value>,
    /// A statement that is pipelined behind this one, as a separate transaction. Its result is ignored.
    pub(super) follow_up: Option<Box<Call>>,
}

impl Call {
    pub(super) fn new(sql: String, values: Vec<Value>) -> Call {
        Call { sql, values, follow_up: None }
    }

    pub(super) fn types(&self) -> Vec<Type> {
        self.values.iter().map(|(_, kind)| kind.clone()).collect()
    }
}
