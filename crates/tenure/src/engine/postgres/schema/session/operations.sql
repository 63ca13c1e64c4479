-- Inspects, revokes and prunes the session locks of any client. The inputs are named as for `session_claim`.
--
-- Invariant: a row of `session_holds` counts only if `pg_locks` shows that its backend holds the lock.

-- Returns the backend that holds an advisory lock, according to `pg_locks`.
create or replace function @SCHEMA@.session_backend(p_lock bigint) returns integer language sql volatile as $$
    select advisory.pid from pg_locks advisory
        where advisory.locktype = 'advisory' and advisory.granted and advisory.objsubid = 1
            and advisory.database = (select db.oid from pg_database db where db.datname = current_database())
            and advisory.classid::bigint = ((p_lock >> 32) & 4294967295)
            and advisory.objid::bigint = (p_lock & 4294967295)
        order by advisory.pid limit 1
$$;

-- Releases on behalf of another client. `verdict` is OWNER_UNKNOWN, ENTRY_REMOVED, or OWNER_HOLDS with the
-- holder's backend in `pid`. Only that session can release the lock, so with `p_ask` its client is asked to.
create or replace function @SCHEMA@.session_revoke(p_lock bigint, p_owner bytea, p_ask boolean,
    out verdict smallint, out pid integer)
language plpgsql volatile as $$
#variable_conflict use_column
declare
    held @SCHEMA@.session_holds;
begin
    if (select released.was from @SCHEMA@.session_release(p_lock, '', p_owner, false) released) then
        verdict := @ENTRY_REMOVED@;
        return;
    end if;
    select * into held from @SCHEMA@.session_holds hold where hold.lock = p_lock and hold.owner = p_owner;
    if not found or held.pid is distinct from @SCHEMA@.session_backend(p_lock) then
        verdict := @OWNER_UNKNOWN@;
        return;
    end if;
    if p_ask then
        perform pg_notify(held.channel, 'revoke ' || p_lock || ' ' || encode(p_owner, 'hex'));
    end if;
    verdict := @OWNER_HOLDS@;
    pid := held.pid;
end $$;

-- Terminates a session that its client has abandoned. The start time protects a later session with the same
-- PID.
create or replace function @SCHEMA@.session_end(p_pid integer, p_started bigint) returns boolean
language sql volatile as $$
    select pg_terminate_backend(activity.pid) from pg_stat_activity activity
        where activity.pid = p_pid and (extract(epoch
            from activity.backend_start) * 1000000)::bigint = p_started and activity.usename = current_user
$$;

-- Returns the state of a key, as rows of the kinds HOLDER, WAITER and RUN_RECORD.
create or replace function @SCHEMA@.session_inspect(p_lock bigint, p_key text, p_with_waiters boolean)
returns table (kind smallint, owner bytea, left_us bigint, raw bigint, host text, since_ms bigint,
    value bytea)
language plpgsql volatile as $$
#variable_conflict use_column
declare
    backend integer := @SCHEMA@.session_backend(p_lock);
begin
    -- A primary that was made read-only for a switchover can lack the latest run record.
    if current_setting('transaction_read_only')::boolean then
        raise read_only_sql_transaction using message = 'the server is read-only';
    end if;
    if backend is not null then
        return query select @HOLDER@::smallint, hold.owner, greatest(hold.until - @SCHEMA@.session_now(), 0),
            hold.raw,
                coalesce(hold.host, 'backend ' || backend), hold.since_ms, hold.value
            from (select 1) one left join @SCHEMA@.session_holds hold
                on hold.lock = p_lock and hold.pid = backend and hold.key = p_key;
    end if;
    return query select @WAITER@::smallint, entry.owner, entry.deadline - @SCHEMA@.session_now(),
        null::bigint, null::text, null::bigint, null::bytea
        from @SCHEMA@.session_places entry
            where p_with_waiters and entry.lock = p_lock and entry.deadline > @SCHEMA@.session_now()
            order by entry.seq;
    return query select @RUN_RECORD@::smallint, null::bytea, @SCHEMA@.session_now() - run.stored,
        null::bigint, null::text, null::bigint, run.record
        from @SCHEMA@.session_notes run where run.key = p_key;
end $$;

-- Like `session_inspect` with the waiters. Every revision has this function.
create or replace function @SCHEMA@.session_look(p_lock bigint, p_key text)
returns table (kind smallint, owner bytea, left_us bigint, raw bigint, host text, since_ms bigint,
    value bytea)
language sql volatile as $$
    select * from @SCHEMA@.session_inspect(p_lock, p_key, p_with_waiters => true)
$$;

-- Returns up to `p_most` held keys that begin with `p_starts` and follow `p_after`, in order.
create or replace function @SCHEMA@.session_list(p_starts text, p_after text, p_most integer)
    returns setof text
language sql volatile
set enable_seqscan = off
set jit = off
as $$
    -- Each advisory lock looks up its own row. With outdated statistics, a join would read the rows of all idle keys.
    with held as materialized (
        select (select hold.key from @SCHEMA@.session_holds hold
                where hold.lock = ((advisory.classid::bigint << 32) | advisory.objid::bigint)
                    and hold.pid = advisory.pid) as key
            from pg_locks advisory
            where advisory.locktype = 'advisory' and advisory.granted and advisory.objsubid = 1
                and advisory.database = (select db.oid from pg_database db
                where db.datname = current_database()))
    select held.key from held
        where starts_with(held.key, p_starts) and held.key > p_after
        order by held.key limit p_most
$$;

-- Like `record_page`, for session locks.
create or replace function @SCHEMA@.session_record_page(p_starts text, p_after text, p_most integer)
    returns table(key text, record bytea, age_us int8)
language plpgsql stable set enable_sort = off as $$
declare
    now bigint := @SCHEMA@.session_now();
begin
    if current_setting('transaction_read_only')::boolean then
        raise read_only_sql_transaction using message = 'the server is read-only';
    end if;
    return query select run.key, run.record, greatest(now - run.stored, 0) from @SCHEMA@.session_notes run
        where run.key >= p_starts and run.key > p_after and run.key <= p_starts || repeat(chr(1114111), 256)
            and starts_with(run.key, p_starts)
        order by run.key limit p_most;
end $$;

-- Deletes up to `p_most` rows of locks that have not been held for `p_idle`, and returns their number. A
-- release leaves its row unchanged, so the idle time counts from the end of the TTL.
--
-- An acquire waits for a locked row, and so do the renewals of its session. The search therefore ends before
-- any row is locked. A lock that was acquired since then has another token.
create or replace function @SCHEMA@.session_prune(p_idle interval, p_most integer) returns bigint
language sql volatile
set enable_seqscan = off
set jit = off
as $$
    with idle as materialized (
        select array_agg(candidate.lock) as locks, array_agg(candidate.raw) as tokens from (
            select hold.lock, hold.raw from @SCHEMA@.session_holds hold
                where (p_idle <= interval '0'
                        or hold.until < (select @SCHEMA@.session_now() - (extract(epoch
                        from p_idle) * 1000000)::bigint))
                    and hold.lock not in (select (advisory.classid::bigint << 32) | advisory.objid::bigint
                    from pg_locks advisory
                        where advisory.locktype = 'advisory' and advisory.granted and advisory.objsubid = 1
                            and advisory.database = (select db.oid from pg_database db
                            where db.datname = current_database()))
                limit p_most) candidate
    ), deleted as (
        delete from @SCHEMA@.session_holds where lock = any(array(
            select unchanged.lock from idle, unnest(idle.locks, idle.tokens) candidate(lock, raw), lateral (
                select hold.lock from @SCHEMA@.session_holds hold where hold.lock = candidate.lock
                    and hold.raw = candidate.raw for update skip locked) unchanged))
        returning 1)
    select count(*) from deleted
$$;
