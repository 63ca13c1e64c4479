-- Stores a record beside a key, if the owner holds it.
create or replace function @SCHEMA@.note(key text, owner bytea, record bytea) returns boolean
language plpgsql as $$
#variable_conflict use_column
declare
    now bigint;
begin
    -- As in `fly`, the commit must be durable.
    if current_setting('synchronous_commit') = 'off' then
        perform set_config('synchronous_commit', 'on', true);
    end if;
    perform set_config('lock_timeout', '1500ms', true);
    perform from @SCHEMA@.keys k where k.key = note.key for update;
    now := @SCHEMA@.clock();
    if not exists (
        select from @SCHEMA@.keys k
            where k.key = note.key and k.owner = note.owner and k.until > now
        union all
        select from @SCHEMA@.holds h where h.key = note.key and h.owner = note.owner and h.until > now
    ) then
        return false;
    end if;
    insert into @SCHEMA@.notes values (note.key, note.record, now)
        on conflict (key) do update set record = excluded.record, stored = excluded.stored;
    return true;
end
$$;

-- Reads a key and changes nothing. Kinds: 1 a holder, 2 a waiter, 3 the note and its age.
create or replace function @SCHEMA@.look(key text)
returns table(kind int2, owner bytea, mode int2, take int4, total int4, left_us int8, raw int8, host text,
    since_ms int8, value bytea)
language plpgsql stable as $$
#variable_conflict use_column
declare
    now bigint := @SCHEMA@.clock();
begin
    -- A primary that was made read-only for a switchover can lack the latest run record.
    if current_setting('transaction_read_only')::boolean then
        raise read_only_sql_transaction using message = 'the server is read-only';
    end if;
    return query select v.kind, v.owner, v.mode, v.take, v.total, v.left_us, v.raw, v.host, v.since_ms, v.value
    from (
        select 1::int2 as kind, k.owner, 1::int2 as mode, 0 as take, 0 as total, k.until - now as left_us, k.raw,
            k.host, k.since as since_ms, k.value, 0::int8 as seq
        from @SCHEMA@.keys k where k.key = look.key and k.owner is not null and k.until > now
        union all
        select 1::int2, h.owner, h.mode, h.take, h.total, h.until - now, h.raw, h.host, h.since, h.value, h.raw
        from @SCHEMA@.holds h where h.key = look.key and h.until > now
        union all
        select 2::int2, p.owner, p.mode, p.take, p.total, p.deadline - now, null, p.host, null, p.value, p.seq
        from @SCHEMA@.places p where p.key = look.key and p.deadline > now
        union all
        select 3::int2, null, null, null, null, greatest(now - n.stored, 0), null, null, null, n.record, 0
        from @SCHEMA@.notes n where n.key = look.key
    ) v order by v.kind, v.seq;
end
$$;

-- Keys that are held and start with a text, after one of them, in order.
create or replace function @SCHEMA@.list(starts text, after text, most int) returns setof text
language plpgsql stable as $$
#variable_conflict use_column
declare
    now bigint := @SCHEMA@.clock();
begin
    return query select k.key from @SCHEMA@.keys k
        where k.key >= starts and k.key > coalesce(after, '')
            -- No key is longer, and no character is larger.
            and k.key <= starts || repeat(chr(1114111), 256)
            and starts_with(k.key, starts)
            and ((k.owner is not null and k.until > now)
                or (k.crowd and exists (select from @SCHEMA@.holds h where h.key = k.key and h.until > now)))
        order by k.key limit most;
end
$$;

-- Removes names without holders or waiters that were not used for so long, at most so many. The minimum (`floor`) rises first, so
-- that a name that comes again gets a larger number than it had. The settings keep the statements that run under locks on
-- the indexes.
create or replace function @SCHEMA@.prune(idle interval, most int) returns bigint
language plpgsql
set enable_seqscan = off
set jit = off
as $$
#variable_conflict use_column
declare
    now bigint;
    before bigint;
    dead text[];
    highest bigint;
begin
    perform set_config('lock_timeout', '10s', true);
    now := @SCHEMA@.clock();
    before := now - greatest((extract(epoch from idle) * 1000000)::bigint, 0);
    -- The search may read the whole table, so it locks nothing.
    select array_agg(d.key) into dead from (
        select k.key from @SCHEMA@.keys k
        where (k.owner is null or k.until <= now) and k.until <= before
            and not exists (select from @SCHEMA@.holds h where h.key = k.key and h.until > before)
            and not exists (select from @SCHEMA@.places p where p.key = k.key and p.deadline > before)
        order by k.key limit most
    ) d;
    dead := array(select k.key from @SCHEMA@.keys k
        where k.key = any(dead) and k.until <= before for update skip locked);
    -- Check again with the rows locked: a claim may have come before the lock.
    select array_agg(k.key), max(k.raw) into dead, highest from @SCHEMA@.keys k
        where k.key = any(dead) and (k.owner is null or k.until <= now) and k.until <= before
            and not exists (select from @SCHEMA@.holds h where h.key = k.key and h.until > before)
            and not exists (select from @SCHEMA@.places p where p.key = k.key and p.deadline > before);
    if dead is null then
        return 0;
    end if;
    delete from @SCHEMA@.holds h where h.key = any(dead);
    delete from @SCHEMA@.places p where p.key = any(dead);
    -- No name is inserted from here until the commit, and later ones start from the minimum that this leaves.
    perform pg_advisory_xact_lock(7310586371929040742);
    update @SCHEMA@.meta m set floor = greatest(m.floor, highest);
    delete from @SCHEMA@.keys k where k.key = any(dead);
    return cardinality(dead);
end
$$;

commit;
