-- Reads keys. These functions lock and change nothing, and ignore whatever has expired.

-- Returns the state of a key, as rows of the kinds HOLDER, WAITER and RUN_RECORD. Waiters are in queue order.
-- For the run record, `left_us` is its age.
create or replace function @SCHEMA@.inspect(key text, with_waiters boolean)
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
    return query select item.kind, item.owner, item.mode, item.take, item.total, item.left_us, item.raw,
        item.host, item.since_ms, item.value
    from (
        select @HOLDER@::int2 as kind, key_row.owner, @EXCLUSIVE@::int2 as mode, 0 as take, 0 as total,
            key_row.until - now as left_us, key_row.raw,
            key_row.host, key_row.since as since_ms, key_row.value, 0::int8 as seq
        from @SCHEMA@.keys key_row
            where key_row.key = inspect.key and key_row.owner is not null and key_row.until > now
        union all
        select @HOLDER@::int2, hold.owner, hold.mode, hold.take, hold.total, hold.until - now, hold.raw,
            hold.host, hold.since, hold.value, hold.raw
        from @SCHEMA@.holds hold where hold.key = inspect.key and hold.until > now
        union all
        select @WAITER@::int2, entry.owner, entry.mode, entry.take, entry.total, entry.deadline - now, null,
            entry.host, null, entry.value, entry.seq
        from @SCHEMA@.places entry where with_waiters and entry.key = inspect.key and entry.deadline > now
        union all
        select @RUN_RECORD@::int2, null, null, null, null, greatest(now - run.stored, 0), null, null, null,
            run.record, 0
        from @SCHEMA@.notes run where run.key = inspect.key
    ) item order by item.kind, item.seq;
end
$$;

-- Like `inspect` with the waiters. Every revision has this function.
create or replace function @SCHEMA@.look(key text)
returns table(kind int2, owner bytea, mode int2, take int4, total int4, left_us int8, raw int8, host text,
    since_ms int8, value bytea)
language sql stable as $$
    select * from @SCHEMA@.inspect(key, with_waiters => true)
$$;

-- Returns up to `most` held keys that begin with `starts` and follow `after`, in order.
create or replace function @SCHEMA@.list(starts text, after text, most int) returns setof text
language plpgsql stable as $$
#variable_conflict use_column
declare
    now bigint := @SCHEMA@.clock();
begin
    return query select key_row.key from @SCHEMA@.keys key_row
        where key_row.key >= starts and key_row.key > coalesce(after, '')
            -- This bounds the index scan: no key is longer, and no character is greater.
            and key_row.key <= starts || repeat(chr(1114111), 256)
            and starts_with(key_row.key, starts)
            and ((key_row.owner is not null and key_row.until > now)
                or (key_row.crowd and exists (select from @SCHEMA@.holds hold
                where hold.key = key_row.key and hold.until > now)))
        order by key_row.key limit most;
end
$$;

-- Like `list`, for run records and their ages. Without the setting, outdated statistics would make
-- each page sort all remaining records.
create or replace function @SCHEMA@.record_page(starts text, after text, most int)
returns table(key text, record bytea, age_us int8)
language plpgsql stable set enable_sort = off as $$
declare
    now bigint := @SCHEMA@.clock();
begin
    if current_setting('transaction_read_only')::boolean then
        raise read_only_sql_transaction using message = 'the server is read-only';
    end if;
    return query select run.key, run.record, greatest(now - run.stored, 0) from @SCHEMA@.notes run
        where run.key >= starts and run.key > after and run.key <= starts || repeat(chr(1114111), 256)
            and starts_with(run.key, starts)
        order by run.key limit most;
end
$$;
