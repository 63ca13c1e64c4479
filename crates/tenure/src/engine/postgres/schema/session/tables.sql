-- The tables of session locks (`?hold=session`).
--
-- A session's advisory lock decides who holds a key. The rows only describe that lock: a row of
-- `session_holds` counts while the backend that it names holds the advisory lock with the ID in `lock`.
-- Holders and queue entries are unlogged, because a crash of the server ends all sessions and their locks.
-- Tokens and run records must survive a crash, so they are logged.

create sequence if not exists @SCHEMA@.session_tokens as bigint minvalue 1 maxvalue 9007199254740991 no cycle;

-- The server that last raised the tokens: its system identifier and its timeline.
create table if not exists @SCHEMA@.session_server (
    only_one boolean primary key default true check (only_one),
    server text not null
);

create unlogged table if not exists @SCHEMA@.session_holds (
    lock bigint primary key,
    key text collate "C" not null,
    pid integer not null,
    owner bytea not null,
    channel text not null,
    raw bigint not null,
    until bigint not null,
    since_ms bigint not null,
    host text not null,
    value bytea not null
) with (fillfactor = 50);
create index if not exists session_holds_key on @SCHEMA@.session_holds (key);

-- The queue entries, in order of `seq`. `life` is the ID of the advisory lock that their client holds while
-- it is alive. One expired entry belongs to no key: it is the crash marker of `session_raise`.
create unlogged table if not exists @SCHEMA@.session_places (
    lock bigint not null,
    seq bigint generated always as identity,
    owner bytea not null,
    life bigint not null,
    channel text not null,
    deadline bigint not null,
    primary key (lock, seq),
    unique (lock, owner)
) with (fillfactor = 50);

create table if not exists @SCHEMA@.session_notes (
    key text collate "C" primary key,
    record bytea not null,
    stored bigint not null
);

-- Returns the current time in microseconds since the Unix epoch.
create or replace function @SCHEMA@.session_now() returns bigint language sql volatile as
$$ select (extract(epoch from clock_timestamp()) * 1000000)::bigint $$;
