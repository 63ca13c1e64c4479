-- Renews locks and refreshes queue entries.
--
-- Inputs: the arrays have one element per request, in any order. `terms` are TTLs in microseconds, and
-- `client` is the channel for handoff notifications.
--
-- Reply: one row per request, in any order. `at` is the request's index, and `verdict` one of:
--   HOLDS        the lock lasts for at least the reported time
--   WAITS        the queue entry was refreshed; the reply has the waiters ahead, and describes a holder
--   LOST         the owner has neither a lock nor a queue entry
--   ROW_LOCKED   another transaction has kept the key's row locked, and nothing was changed
--
-- Invariants:
-- * A renewal never revives an expired lock, and never shortens a TTL.
-- * A locked row is retried only briefly, so that one stuck key costs no other key its lease. Released clients
--   need those retries, because they do not call `renew_alone`.
-- * The commit is flushed, unless the whole transaction has only refreshed queue entries.
create or replace function @SCHEMA@.renew(client text, keys text[], owners bytea[], terms int8[])
returns table(at int4, verdict int2, left_us int8, ahead int4, ends_us int8, holder text)
language plpgsql
set plan_cache_mode = force_generic_plan
set enable_seqscan = off
set enable_bitmapscan = off
set enable_sort = off
set enable_hashjoin = off
set enable_mergejoin = off
set jit = off
as $$
#variable_conflict use_column
declare
    -- Earlier writes of the caller's transaction may need the flush.
    skips_flush boolean := txid_current_if_assigned() is null;
    old_token_sum numeric;
    now bigint;
    -- The indexes of the requests that have no verdict yet, and their arguments.
    pending int4[] := array(select generate_series(1, cardinality(keys)));
    pending_keys text[] := keys;
    pending_owners bytea[] := owners;
    pending_ttls int8[] := terms;
    locked_indexes int4[];
    verdicts int2[];
    remaining_times int8[];
    queue_indexes int4[];
    expected_writes int;
    written int;
    i int;
begin
    if current_setting('transaction_isolation') <> 'read committed' then
        raise exception 'Tenure needs the isolation level read committed, not %',
            current_setting('transaction_isolation') using errcode = '0A000',
            hint = 'set default_transaction_isolation of this user or database to ''read committed''';
    end if;
    -- As in `fly`, the commit must be durable.
    if current_setting('synchronous_commit') = 'off' then
        perform set_config('synchronous_commit', 'on', true);
    end if;
    for attempt in 1..8 loop
        now := @SCHEMA@.clock();

        -- One statement locks the rows and renews the exclusive locks.
        with found_row as materialized (
            select request.at, request.owner, request.key, request.ttl, key_row.until, key_row.crowd,
                key_row.raw,
                coalesce(key_row.current_owner = request.owner and key_row.until > now, false) as is_holder
            from unnest(pending, pending_keys, pending_owners, pending_ttls) request(at, key, owner, ttl)
                cross join lateral (
                select key_row.crowd, key_row.owner as current_owner, key_row.until, key_row.raw
                from @SCHEMA@.keys key_row where key_row.key = request.key for update skip locked
            ) key_row
        ), updated as (
            update @SCHEMA@.keys key_row set until = greatest(key_row.until, now + found_row.ttl)
            from found_row where key_row.key = found_row.key and found_row.is_holder
            returning 1
        )
        select array_agg(found_row.at), array_agg(found_row.at order by found_row.key)
            filter (where found_row.crowd and not found_row.is_holder),
            array_agg(case when found_row.is_holder then @HOLDS@
                when not found_row.crowd then @LOST@ end::int2),
            array_agg(case when found_row.is_holder then greatest(found_row.until - now, found_row.ttl) end),
            count(*) filter (where found_row.is_holder), (select count(*) from updated), sum(found_row.raw)
        into locked_indexes, queue_indexes, verdicts, remaining_times, expected_writes, written,
            old_token_sum
        from found_row;
        if expected_writes <> written then
            raise exception 'a row changed while it was locked' using errcode = '40001';
        end if;
        return query select reply.at, reply.verdict, reply.left_us, null::int4, null::int8, null::text
            from unnest(locked_indexes, verdicts, remaining_times) reply(at, verdict, left_us) where
                reply.verdict is not null;

        -- Shared holders and waiters are renewed one at a time.
        skips_flush := skips_flush
            and cardinality(queue_indexes) is not distinct from cardinality(locked_indexes);
        foreach i in array coalesce(queue_indexes, '{}') loop
            at := i;
            select refreshed.verdict, refreshed.left_us, refreshed.ahead, refreshed.ends_us, refreshed.holder
                into verdict, left_us, ahead, ends_us, holder
                from @SCHEMA@.refresh(client, keys[i], owners[i], terms[i], @SCHEMA@.clock()) refreshed;
            skips_flush := skips_flush and verdict = @WAITS@;
            return next;
        end loop;
        -- A refresh may have handed the key to another waiter, which raises the key's token.
        if skips_flush then
            select sum(key_row.raw) is not distinct from old_token_sum into skips_flush
                from unnest(locked_indexes) request_index
                join @SCHEMA@.keys key_row on key_row.key = keys[request_index];
        end if;
        if coalesce(cardinality(locked_indexes), 0) = cardinality(pending) then
            if skips_flush and queue_indexes is not null then
                perform set_config('synchronous_commit', 'off', true);
            end if;
            return;
        end if;
        -- The other rows do not exist, or are locked by a transaction that will usually commit very soon.
        pending := array(select unnest(pending) except select unnest(locked_indexes) order by 1);
        left_us := null;
        ahead := null;
        ends_us := null;
        holder := null;
        foreach i in array pending loop
            if not exists (select from @SCHEMA@.keys key_row where key_row.key = keys[i]) then
                at := i;
                verdict := @LOST@;
                return next;
                pending := array_remove(pending, i);
            end if;
        end loop;
        exit when pending = '{}';
        if attempt = 8 then
            return query select request_index, @ROW_LOCKED@::int2, null::int8, null::int4, null::int8,
                null::text from unnest(pending) request_index;
        else
            pending_keys := array(select keys[request_index] from unnest(pending) request_index);
            pending_owners := array(select owners[request_index] from unnest(pending) request_index);
            pending_ttls := array(select terms[request_index] from unnest(pending) request_index);
            perform pg_sleep(0.001 * attempt);
        end if;
    end loop;
end
$$;

-- Like `renew`, for requests that all have the same key. It waits for that key's row in turn with the acquire
-- requests, so it succeeds even if they never leave the row free. A lock timeout fails the call.
create or replace function @SCHEMA@.renew_alone(client text, keys text[], owners bytea[], terms int8[])
returns table(at int4, verdict int2, left_us int8, ahead int4, ends_us int8, holder text)
language plpgsql
set plan_cache_mode = force_generic_plan
set enable_seqscan = off
set jit = off
as $$
#variable_conflict use_column
declare
    -- Earlier writes of the caller's transaction may need the flush.
    skips_flush boolean := txid_current_if_assigned() is null;
    old_token bigint;
    reply record;
begin
    perform set_config('lock_timeout', '1500ms', true);
    select key_row.raw into old_token from @SCHEMA@.keys key_row where key_row.key = keys[1] for update;
    -- `renew` does not skip a row that its own transaction has locked. It takes that lock for an earlier write,
    -- so it always asks for the flush.
    for reply in select * from @SCHEMA@.renew(client, keys, owners, terms) loop
        skips_flush := skips_flush and reply.verdict = @WAITS@;
        return query select reply.at, reply.verdict, reply.left_us, reply.ahead, reply.ends_us, reply.holder;
    end loop;
    -- A refresh may have handed the key to another waiter, which raises the key's token.
    if skips_flush and old_token = (select key_row.raw from @SCHEMA@.keys key_row where key_row.key = keys[1]) then
        perform set_config('synchronous_commit', 'off', true);
    end if;
end
$$;
