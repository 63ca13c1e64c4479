-- Tenure's schema, version 1. Run this script as the role that will own the schema. Running it again keeps
-- all rows.
begin;
-- Serializes concurrent runs of this script.
select pg_advisory_xact_lock(7310586371929040741);
set local client_min_messages = warning;

-- An application may use the same schema, so its objects must be neither replaced nor mistaken for Tenure's.
select set_config('tenure.schema', @NAME@, true);
do $$
declare
    schema_name text := current_setting('tenure.schema');
    found text;
begin
    if (select count(*) from pg_attribute a join pg_class c on c.oid = a.attrelid
            join pg_namespace n on n.oid = c.relnamespace
            where n.nspname = schema_name and c.relname = 'meta' and a.attname in ('one', 'version', 'floor')) = 3 then
        return;
    end if;
    select what into found from (
        select 'table, view or sequence ' || relname as what from pg_class c join pg_namespace n on n.oid = c.relnamespace
            where n.nspname = schema_name and relname in (@RELATIONS@, 'session_holds_key')
        union all
        -- The table of high-water marks may have been created first, for a fence.
        select 'table, view or sequence marks' from pg_class c join pg_namespace n on n.oid = c.relnamespace
            where n.nspname = schema_name and relname = 'marks' and (select count(*) from pg_attribute
                where attrelid = c.oid and attname in ('lock_key', 'writers', 'readers')) < 3
        union all
        -- A table also defines a type of its name.
        select 'type ' || typname from pg_type t join pg_namespace n on n.oid = t.typnamespace
            where n.nspname = schema_name and typrelid = 0 and typname in (@RELATIONS@, 'marks')
        union all
        select 'function ' || proname from pg_proc p join pg_namespace n on n.oid = p.pronamespace
            where n.nspname = schema_name and proname in (@FUNCTIONS@)
    ) names order by what limit 1;
    if found is not null then
        raise exception 'the schema "%" has a % that Tenure did not create', schema_name, found
            using hint = 'nothing was created; name a schema for locks alone, such as ?schema=tenure';
    end if;
end
$$;

create schema if not exists @SCHEMA@;

create table if not exists @SCHEMA@.meta (
    one boolean primary key default true check (one),
    version int not null,
    -- No pruned key had a greater token, so the tokens of a new key start above it.
    floor bigint not null default 0
);
insert into @SCHEMA@.meta (version) select 1 where not exists (select from @SCHEMA@.meta);

do $$
begin
    if (select max(version) from @SCHEMA@.meta) <> 1 then
        raise exception 'the schema of Tenure in this database has version %, and this Tenure knows version 1',
            (select max(version) from @SCHEMA@.meta)
            using hint = 'use the release that created the schema, or a newer one';
    end if;
    if current_setting('server_encoding') <> 'UTF8' then
        raise exception 'the encoding of the database is %, and keys are UTF-8', current_setting('server_encoding')
            using hint = 'create the database with encoding UTF8';
    end if;
end
$$;

-- All times are microseconds since the Unix epoch by this server's clock, except that `since` is in
-- milliseconds. `raw` is a fencing token, and `term` a TTL.

-- One row per key. It outlives the lock, so that the key's tokens keep increasing. It also stores the
-- exclusive lock of `owner`, which expires at `until`. Without an owner, `until` is when the key was last
-- held. `crowd` is true if the key may have rows in `holds` or `places`.
create table if not exists @SCHEMA@.keys (
    key text collate "C" primary key,
    raw bigint not null,
    crowd boolean not null default false,
    owner bytea,
    until bigint not null default 0,
    host text,
    since bigint,
    value bytea
) with (fillfactor = 50);

-- The holders of shared locks and of permits. A holder takes `take` of `total` permits.
create table if not exists @SCHEMA@.holds (
    key text collate "C",
    owner bytea,
    mode smallint not null,
    take int not null,
    total int not null,
    raw bigint not null,
    until bigint not null,
    host text not null,
    since bigint not null,
    value bytea not null,
    primary key (key, owner)
) with (fillfactor = 50);

-- The queue entries, in order of `seq`.
create table if not exists @SCHEMA@.places (
    key text collate "C",
    seq bigint,
    owner bytea not null,
    mode smallint not null,
    take int not null,
    total int not null,
    -- The channel on which the client listens, or an empty string if it polls.
    client text not null,
    term bigint not null,
    deadline bigint not null,
    host text not null,
    value bytea not null,
    primary key (key, seq),
    unique (key, owner)
) with (fillfactor = 50);

-- The run records, each with the time at which it was stored.
create table if not exists @SCHEMA@.notes (
    key text collate "C" primary key,
    record bytea not null,
    stored bigint not null
);
