-- Sends the notifications that the batches of this session have deferred. A transaction that notifies keeps a
-- server-wide lock until its commit is flushed, so a batch would share that flush with no other.
--
-- Invariant: a notification is a grant, so it is sent only if a committed row has that grant.
create or replace function @SCHEMA@.send_deferred_notifications() returns void language plpgsql as $$
declare
    deferred text := current_setting('tenure.deferred_handoffs', true);
begin
    -- A transaction that has written something would see its own rows, which may never be committed.
    if deferred <> '' and txid_current_if_assigned() is null then
        perform set_config('tenure.deferred_handoffs', '', false), set_config('synchronous_commit', 'off', true);
        perform pg_notify(handoff.channel, handoff.payload)
        from json_to_recordset(('[' || rtrim(deferred, ',') || ']')::json)
            handoff(channel text, payload text, key text, owner bytea, raw bigint)
        cross join lateral (
            select from @SCHEMA@.keys key_row
                where key_row.key = handoff.key and key_row.owner = handoff.owner and key_row.raw = handoff.raw
            union all
            select from @SCHEMA@.holds hold
                where hold.key = handoff.key and hold.owner = handoff.owner and hold.raw = handoff.raw
            limit 1
        ) committed;
    end if;
end
$$;

-- Executes one request of `fly` that involves waiters or shared holders. The caller has locked the key's row.
-- `skips_flush` stays true only if the request has changed nothing but queue entries.
create or replace function @SCHEMA@.execute_with_queue(client text, host text, kind int2, key text, owner bytea,
    mode int2, take int4, total int4, term int8, val bytea, joins boolean, inout skips_flush boolean,
    out verdict int2, out raw int8, out left_us int8, out ahead int4, out holder text, out detail text)
language plpgsql as $$
#variable_conflict use_column
declare
    old_row record;
    entered record;
begin
    if skips_flush then
        select key_row.raw, key_row.owner, key_row.until into old_row
            from @SCHEMA@.keys key_row where key_row.key = execute_with_queue.key;
        skips_flush := old_row.owner is distinct from owner;
    end if;
    if kind = @ACQUIRE@ then
        entered := @SCHEMA@.enter(client, host, key, owner, mode, take, total, term, val, joins, @SCHEMA@.clock());
        verdict := entered.verdict;
        raw := entered.raw;
        left_us := entered.left_us;
        ahead := entered.ahead;
        holder := entered.holder;
        detail := entered.detail;
    else
        verdict := case when @SCHEMA@.leave(key, owner, @SCHEMA@.clock())
            then @RELEASED@ else @NOTHING_TO_RELEASE@ end;
    end if;
    -- A grant to any owner changes the key's token, and the release of a lock changes `until`.
    if skips_flush then
        select (verdict = @RELEASED@ or ahead is not null) and key_row.raw = old_row.raw
            and key_row.owner is not distinct from old_row.owner and key_row.until = old_row.until
            into skips_flush from @SCHEMA@.keys key_row where key_row.key = execute_with_queue.key;
    end if;
end
$$;

-- Executes a batch of acquire and release requests in one transaction.
--
-- Inputs: the arrays have one element per request. The keys are distinct and sorted.
--   alone           the batch has a single request, which may wait for its row
--   client, host    the channel for handoff notifications, and the label of the process
--   kinds           ACQUIRE or RELEASE
--   modes           EXCLUSIVE, SHARED or PERMITS; the last takes `takes` of `totals` permits
--   terms, vals     the TTL in microseconds, and the value to store
--   joins           for an acquire request, whether it joins the queue if it is blocked; for a release,
--                   whether the batch defers the notifications of its handoffs
--
-- A batch without requests calls `send_deferred_notifications`. Clients do not call that function themselves,
-- because they must also work with an outdated schema.
--
-- Reply: one row per request, in any order. `at` is the request's index, `raw` the fencing token, and
-- `left_us` the remaining time. `verdict` is one of:
--   GRANTED              a new lock, with its token and its TTL
--   ALREADY_HELD         the owner holds the key; it gets a new token, and keeps its expiry
--   BUSY                 with the remaining time and the host of a holder, and the waiters ahead if queued
--   RELEASED             the owner had a lock or a queue entry that had not expired
--   NOTHING_TO_RELEASE   the owner had neither
--   RETRY_ALONE          another transaction has locked the key's row, and nothing was changed
--   MODE_CONFLICT        the key is in use in another mode, which `detail` names
--   QUEUE_FULL           the key has MAX_QUEUE_LENGTH waiters
--   TOKENS_EXHAUSTED     the key's token has reached MAX_TOKEN
--
-- Invariants:
-- * A key is read and changed only while its row is locked.
-- * A batch does not wait for a locked row, so one stuck key delays no other.
-- * A batch can wait briefly for a key that another batch is inserting. Both insert in order, so they cannot
--   deadlock.
-- * The tokens of a key keep increasing, even if it was pruned in between.
-- * The commit is flushed, unless the whole transaction has only joined and left queues.
--
-- The settings keep the plans on the indexes, however few rows the tables had when they were made.
create or replace function @SCHEMA@.fly(alone boolean, client text, host text, kinds int2[], keys text[],
    owners bytea[], modes int2[], takes int4[], totals int4[], terms int8[], vals bytea[], joins bool[])
returns table(at int4, verdict int2, raw int8, left_us int8, ahead int4, holder text, detail text)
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
    request_count int := coalesce(cardinality(keys), 0);
    -- Earlier writes of the caller's transaction may need the flush.
    skips_flush boolean := txid_current_if_assigned() is null;
    uses_queue boolean;
    executed record;
    now bigint;
    min_token bigint;
    decided_indexes int4[];
    verdicts int2[];
    tokens int8[];
    remaining_times int8[];
    holders text[];
    queue_indexes int4[];
    new_exclusive_indexes int4[];
    new_shared_indexes int4[];
    found_rows int;
    expected_writes int;
    written int;
    token_floor bigint;
    i int;
begin
    if current_setting('transaction_isolation') <> 'read committed' then
        raise exception 'Tenure needs the isolation level read committed, not %',
            current_setting('transaction_isolation') using errcode = '0A000',
            hint = 'set default_transaction_isolation of this user or database to ''read committed''';
    end if;
    if request_count = 0 then
        perform @SCHEMA@.send_deferred_notifications();
        return;
    end if;
    -- An application's role or URL may have turned this off. The crash of any server process could then lose a grant.
    if current_setting('synchronous_commit') = 'off' then
        perform set_config('synchronous_commit', 'on', true);
    end if;
    if alone then
        perform set_config('lock_timeout', '1500ms', true);
        select key_row.crowd and (kinds[1] = @RELEASE@ or key_row.owner is distinct from owners[1])
            into uses_queue from @SCHEMA@.keys key_row where key_row.key = keys[1] for update;
    end if;
    now := @SCHEMA@.clock();
    -- As in `next`, tokens follow the clock unless it is evidently wrong.
    min_token := case when now < @CLOCK_LIMIT@ then now else 0 end;

    -- Step 1: lock the existing rows, and execute the requests that the row alone decides. A null verdict
    -- leaves a request to step 4.
    if uses_queue then
        -- The large statement would decide nothing, and would delay every handoff.
        queue_indexes := '{1}';
        found_rows := 1;
    else
        with request as (
            select * from unnest(kinds, keys, owners, modes, terms, vals, joins)
                with ordinality as request(kind, key, owner, mode, ttl, val, joins, at)
        ), decided as materialized (
            select request.*, key_row.raw, key_row.current_owner, key_row.until, key_row.holder, case
                when request.kind = @ACQUIRE@ and request.mode = @EXCLUSIVE@
                    and key_row.current_owner = request.owner and key_row.until > now
                    and key_row.raw < @MAX_TOKEN@
                    then @ALREADY_HELD@
                when key_row.crowd then null
                when request.kind = @RELEASE@ then case
                    when key_row.current_owner = request.owner and key_row.until > now then @RELEASED@
                    else @NOTHING_TO_RELEASE@ end
                when key_row.raw >= @MAX_TOKEN@ then @TOKENS_EXHAUSTED@
                when request.mode = @EXCLUSIVE@ then case
                    when key_row.current_owner is null or key_row.until <= now then @GRANTED@
                    when not request.joins then @BUSY@ end
                -- A request for a shared lock or for permits meets an exclusive holder.
                when key_row.until > now and key_row.current_owner <> request.owner then case
                    when request.mode = @PERMITS@ then @MODE_CONFLICT@
                    when not request.joins then @BUSY@ end
                end::int2 as verdict
            from request cross join lateral (
                select key_row.raw, key_row.crowd, key_row.owner as current_owner, key_row.until,
                    key_row.host as holder
                from @SCHEMA@.keys key_row where key_row.key = request.key for update skip locked
            ) key_row
        ), updated as (
            update @SCHEMA@.keys key_row set
                raw = case decided.kind when @ACQUIRE@ then greatest(decided.raw + 1, min_token)
                    else decided.raw end,
                owner = case decided.kind when @ACQUIRE@ then decided.owner end,
                until = case decided.verdict
                    when @GRANTED@ then now + decided.ttl
                    when @ALREADY_HELD@ then decided.until
                    else now end,
                host = case decided.kind when @ACQUIRE@ then fly.host end,
                since = case decided.verdict
                    when @GRANTED@ then now / 1000
                    when @ALREADY_HELD@ then key_row.since end,
                value = case decided.kind when @ACQUIRE@ then decided.val end
            from decided
            where key_row.key = decided.key and (decided.verdict in (@GRANTED@, @ALREADY_HELD@, @RELEASED@)
                or (decided.verdict = @NOTHING_TO_RELEASE@ and decided.current_owner = decided.owner))
            returning 1
        )
        select array_agg(decided.at) filter (where decided.verdict is not null),
            array_agg(decided.verdict) filter (where decided.verdict is not null),
            array_agg(case when decided.verdict in (@GRANTED@, @ALREADY_HELD@)
                    then greatest(decided.raw + 1, min_token) end)
                filter (where decided.verdict is not null),
            array_agg(case decided.verdict
                    when @GRANTED@ then decided.ttl
                    when @ALREADY_HELD@ then decided.until - now
                    when @BUSY@ then decided.until - now end)
                filter (where decided.verdict is not null),
            array_agg(case decided.verdict when @BUSY@ then decided.holder end)
                filter (where decided.verdict is not null),
            array_agg(decided.at order by decided.at) filter (where decided.verdict is null),
            count(*),
            count(*) filter (where decided.verdict in (@GRANTED@, @ALREADY_HELD@, @RELEASED@)
                or (decided.verdict = @NOTHING_TO_RELEASE@ and decided.current_owner = decided.owner)),
            (select count(*) from updated)
        into decided_indexes, verdicts, tokens, remaining_times, holders, queue_indexes, found_rows,
            expected_writes, written
        from decided;
        if expected_writes <> written then
            raise exception 'a row changed while it was locked' using errcode = '40001';
        end if;
        return query select reply.at, reply.verdict, reply.raw, reply.left_us, null::int4, reply.holder,
                case reply.verdict when @MODE_CONFLICT@ then 'exclusive' end
            from unnest(decided_indexes, verdicts, tokens, remaining_times, holders)
                reply(at, verdict, raw, left_us, holder);
    end if;

    -- Step 2: insert the new keys. An exclusive request is granted with its row, and any other in step 4.
    if found_rows < request_count then
        -- A prune takes this lock exclusively. The floor is read after it, so it covers every deleted key.
        perform set_config('lock_timeout', case when alone then '1500ms' else '100ms' end, true);
        perform pg_advisory_xact_lock_shared(@NEW_KEYS_LOCK@);
        select meta.floor into token_floor from @SCHEMA@.meta meta;
        now := @SCHEMA@.clock();
        min_token := greatest(token_floor + 1, case when now < @CLOCK_LIMIT@ then now end);
        with new_key as materialized (
            select * from unnest(kinds, keys, owners, modes, terms, vals)
                with ordinality as request(kind, key, owner, mode, ttl, val, at)
            where request.kind = @ACQUIRE@
                and not exists (select from @SCHEMA@.keys key_row where key_row.key = request.key)
        ), inserted as (
            insert into @SCHEMA@.keys (key, raw, owner, until, host, since, value)
            select new_key.key,
                case new_key.mode when @EXCLUSIVE@ then min_token else token_floor end,
                case new_key.mode when @EXCLUSIVE@ then new_key.owner end,
                case new_key.mode when @EXCLUSIVE@ then now + new_key.ttl else now end,
                case new_key.mode when @EXCLUSIVE@ then fly.host end,
                case new_key.mode when @EXCLUSIVE@ then now / 1000 end,
                case new_key.mode when @EXCLUSIVE@ then new_key.val end
            from new_key order by new_key.key collate "C"
            on conflict do nothing
            returning 1
        )
        select array_agg(new_key.at) filter (where new_key.mode = @EXCLUSIVE@),
            array_agg(new_key.ttl) filter (where new_key.mode = @EXCLUSIVE@),
            array_agg(new_key.at order by new_key.at) filter (where new_key.mode <> @EXCLUSIVE@),
            count(*),
            (select count(*) from inserted)
        into new_exclusive_indexes, remaining_times, new_shared_indexes, expected_writes, written
        from new_key;
        if expected_writes <> written then
            raise exception 'another transaction has inserted the same key' using errcode = '40001';
        end if;
        return query select new_grant.at, @GRANTED@::int2, min_token, new_grant.ttl, null::int4, null::text,
            null::text
            from unnest(new_exclusive_indexes, remaining_times) new_grant(at, ttl);
        queue_indexes := queue_indexes || new_shared_indexes;
        found_rows := found_rows + written;
    end if;

    -- Step 3: a remaining request either has a row that another transaction has locked, or releases an
    -- unknown key.
    if found_rows < request_count then
        for i in select generate_series(1, request_count)
            except select unnest(decided_indexes || queue_indexes || new_exclusive_indexes) loop
            at := i;
            verdict := case when exists (select from @SCHEMA@.keys key_row where key_row.key = keys[i])
                then @RETRY_ALONE@ else @NOTHING_TO_RELEASE@ end;
            raw := null;
            left_us := null;
            ahead := null;
            holder := null;
            detail := null;
            return next;
        end loop;
    end if;

    -- Step 4: execute the requests that involve waiters or shared holders, one at a time.
    if queue_indexes is not null and joins[array_position(kinds, @RELEASE@::int2)] then
        perform set_config('tenure.defers_handoffs', 'on', true);
    end if;
    skips_flush := skips_flush and coalesce(cardinality(queue_indexes), 0) = request_count;
    foreach i in array coalesce(queue_indexes, '{}') loop
        -- An assignment is evaluated without starting a query.
        executed := @SCHEMA@.execute_with_queue(client, fly.host, kinds[i], keys[i], owners[i], modes[i], takes[i],
            totals[i], terms[i], vals[i], joins[i], skips_flush);
        skips_flush := executed.skips_flush;
        at := i;
        verdict := executed.verdict;
        raw := executed.raw;
        left_us := executed.left_us;
        ahead := executed.ahead;
        holder := executed.holder;
        detail := executed.detail;
        return next;
    end loop;
    -- A crash can then lose only changes of queue entries, whose waiters join again.
    if skips_flush then
        perform set_config('synchronous_commit', 'off', true);
    end if;
end
$$;
