-- Tenure's tables, version 1. Running these statements again changes nothing.
--
-- All times are microseconds since the Unix epoch by this server's clock, except for `since_ms`. `name` is a
-- key, which is compared as bytes, including trailing spaces. `raw` is a fencing token, and `term_us` a TTL.
create table if not exists tenure_meta (
    one tinyint primary key,
    version int not null,
    -- No pruned key had a greater token, so the tokens of a new key start above it.
    floor_raw bigint not null
) engine = innodb
//
create procedure tenure_begin_init()
begin
    if not @HAS_META_KEY@ then
        signal sqlstate '42S02' set mysql_errno = 1146, message_text = 'the unique key of tenure_meta (one) is missing';
    end if;
    if exists (select /*+ merge(tables) */ 1 from information_schema.tables
        where table_schema = database() and table_name in (@RELATIONS@, 'tenure_rates') and engine <> 'InnoDB') then
        signal sqlstate '45000' set message_text = 'a table does not use InnoDB: tenure doctor prints the repair';
    end if;
    insert ignore into tenure_meta (one, version, floor_raw) values (1, 1, 0);
    if (select version from tenure_meta where one = 1) <> 1 then
        signal sqlstate '45000' set message_text = 'the tables have another version: use the release that created them, or a newer one';
    end if;
end
//
call tenure_begin_init()
//
drop procedure tenure_begin_init
//
-- One row per key. It outlives the lock, so that the key's tokens keep increasing. An exclusive holder
-- without waiters is stored in this row, so that an acquire or a release is one update. While the key has
-- waiters or shared holders, `crowd` is set, and all holders are in tenure_holds instead.
create table if not exists tenure_keys (
    name varbinary(1280) primary key,
    raw bigint not null,
    used_us bigint not null,
    crowd tinyint not null default 0,
    owner binary(16),
    until_us bigint not null default 0,
    host varbinary(512),
    since_ms bigint,
    value mediumblob
) engine = innodb row_format = dynamic
//
-- The holders of the keys whose `crowd` is set. A holder of permits takes `take` of `total`.
create table if not exists tenure_holds (
    name varbinary(1280) not null,
    owner binary(16) not null,
    mode tinyint not null,
    take bigint not null,
    total bigint not null,
    raw bigint not null,
    until_us bigint not null,
    host varbinary(512) not null,
    since_ms bigint not null,
    value mediumblob not null,
    primary key (name, owner)
) engine = innodb row_format = dynamic
//
-- The queue entries of each key, in order of `seq`.
create table if not exists tenure_places (
    name varbinary(1280) not null,
    seq bigint not null,
    owner binary(16) not null,
    mode tinyint not null,
    take bigint not null,
    total bigint not null,
    term_us bigint not null,
    deadline_us bigint not null,
    host varbinary(512) not null,
    value mediumblob not null,
    primary key (name, seq),
    unique key tenure_places_owner (name, owner)
) engine = innodb row_format = dynamic
//
-- All holders, for inspection.
create or replace view tenure_held as
    select name, owner, 1 as mode, 0 as take, 0 as total, raw, until_us, host, since_ms, value
        from tenure_keys where owner is not null
    union all
    select name, owner, mode, take, total, raw, until_us, host, since_ms, value from tenure_holds
//
-- The run records, each with the time at which it was stored.
create table if not exists tenure_notes (
    name varbinary(1280) primary key,
    record mediumblob not null,
    stored_us bigint not null
) engine = innodb row_format = dynamic
//
-- Fails on a read-only server, with the error that the server itself gives to an unprivileged user.
create procedure tenure_check_writable()
begin
    if cast(@@global.read_only as char) not in ('0', 'OFF') then
        signal sqlstate 'HY000' set mysql_errno = 1290, message_text = 'the server is read-only';
    end if;
end
//
