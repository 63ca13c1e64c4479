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

-- Executes one request of `fly`, which may involve waiters or shared holders. The caller has locked the key's row.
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
--   RETRY_ALONE          another transaction has locked the key's row, or has just inserted one of the batch's
--                        new keys; nothing was changed for this request
--   MODE_CONFLICT        the key is in use in another mode, which `detail` names
--   QUEUE_FULL           the key has MAX_QUEUE_LENGTH waiters
--   TOKENS_EXHAUSTED     the key's token has reached MAX_TOKEN
--
-- Invariants:
-- * A key is read and changed only while its row is locked.
-- * A batch does not wait for a locked row, so one stuck key delays no other.
-- * A batch can wait briefly for a key that another batch is inserting. Both insert in the order of the keys, so
--   their inserts cannot deadlock. The lock timeout also ends a wait for a row that has appeared since step 1.
-- * The tokens of a key keep increasing, even if it was pruned in between.
-- * No row is inserted into a table that lacks its unique key, and a key that has several rows is not granted.
-- * The commit is flushed, unless the whole transaction has only joined and left queues.
-- * The shortcut for a lone request gives the same reply and the same rows as steps 1 to 4.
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
    -- The locked row of a lone request. Its fields are null if the key is new.
    lone record;
    lone_token bigint;
    tries_shortcut boolean;
    uses_queue boolean;
    -- An assignment is evaluated without starting a query, unlike `perform`.
    ignored text;
    executed record;
    now bigint;
    min_token bigint;
    token_floor bigint;
    -- For each request: the address of its locked row, which is valid until this transaction changes that row.
    -- It is unique only within a partition, so it is always compared together with the key.
    addresses tid[];
    -- For each request: its verdict, or NEW_KEY, or null if it is left to step 4.
    verdicts int2[];
    new_indexes int4[];
    queue_indexes int4[];
    written_rows int;
    -- For each of these tables: the index of a request that relies on its unique key, if there is one.
    keys_probe int4;
    holds_probe int4;
    places_probe int4;
begin
    if current_setting('transaction_isolation') <> 'read committed' then
        raise exception 'Tenure needs the isolation level read committed, not %',
            current_setting('transaction_isolation') using errcode = '0A000',
            hint = 'set default_transaction_isolation of this user or database to ''read committed''';
    end if;
    if request_count = 0 then
        -- An empty batch follows every release, and most have nothing to send.
        if current_setting('tenure.deferred_handoffs', true) <> '' then
            perform @SCHEMA@.send_deferred_notifications();
        end if;
        return;
    end if;
    -- An application's role or URL may have turned this off. The crash of any server process could then lose a grant.
    if current_setting('synchronous_commit') = 'off' then
        perform set_config('synchronous_commit', 'on', true);
    end if;
    if alone then
        ignored := set_config('lock_timeout', '1500ms', true);
        select key_row.raw, key_row.crowd, key_row.owner, key_row.until into lone
            from @SCHEMA@.keys key_row where key_row.key = keys[1] for update;
        if lone.crowd then
            uses_queue := kinds[1] = @RELEASE@ or lone.owner is distinct from owners[1];
        else
            tries_shortcut := kinds[1] = @RELEASE@ or modes[1] = @EXCLUSIVE@;
        end if;
    end if;
    now := @SCHEMA@.clock();
    -- As in `next`, tokens follow the clock unless it is evidently wrong.
    min_token := case when now < @CLOCK_LIMIT@ then now else 0 end;

    -- The shortcut: the holder's release, a new key and a free key need only one write. Any other request continues
    -- with step 1.
    if tries_shortcut then
        if kinds[1] = @RELEASE@ then
            if lone.owner = owners[1] and lone.until > now then
                update @SCHEMA@.keys key_row set owner = null, until = now, host = null, since = null, value = null
                    where key_row.key = keys[1];
                get diagnostics written_rows = row_count;
            end if;
        elsif lone.raw is null then
            begin
                -- The floor is read in a later statement than this lock, so it covers every pruned key.
                ignored := pg_advisory_xact_lock_shared(@NEW_KEYS_LOCK@);
                now := @SCHEMA@.clock();
                insert into @SCHEMA@.keys as key_row (key, raw, owner, until, host, since, value)
                    select keys[1], greatest(meta.floor + 1, case when now < @CLOCK_LIMIT@ then now end), owners[1],
                        now + terms[1], fly.host, now / 1000, vals[1]
                    from @SCHEMA@.meta meta
                    on conflict (key) do nothing returning key_row.raw into lone_token;
                get diagnostics written_rows = row_count;
                if written_rows = 0 then
                    -- This undoes an insert that a trigger has redirected to another table.
                    raise no_data_found;
                end if;
            exception
                -- Without a rival, step 3 repeats the insert or reports an empty `meta`.
                when no_data_found or unique_violation then
                    if exists (select from @SCHEMA@.keys key_row where key_row.key = keys[1]) then
                        raise exception 'another transaction has inserted the same key' using errcode = '40001';
                    end if;
                -- `object_not_in_prerequisite_state` includes a lock timeout, and step 3 would wait a second time.
                when lock_not_available then
                    raise;
                -- The unique key is missing or deferrable, or the table has a rule. The probe after step 4 decides.
                when invalid_column_reference or object_not_in_prerequisite_state or feature_not_supported then
                    null;
            end;
        elsif (lone.owner is null or lone.until <= now) and lone.raw < @MAX_TOKEN@ then
            lone_token := greatest(lone.raw + 1, min_token);
            update @SCHEMA@.keys key_row
                set raw = lone_token, owner = owners[1], until = now + terms[1], host = fly.host, since = now / 1000,
                    value = vals[1]
                where key_row.key = keys[1];
            get diagnostics written_rows = row_count;
        end if;
        -- Only the key's first row was read, but an update by key finds its duplicates too.
        if written_rows > 1 then
            raise undefined_table using message = 'the unique key of keys (key) is missing';
        elsif written_rows = 1 then
            at := 1;
            if kinds[1] = @RELEASE@ then
                verdict := @RELEASED@;
            else
                verdict := @GRANTED@;
                raw := lone_token;
                left_us := terms[1];
            end if;
            return next;
            return;
        end if;
    end if;

    -- Step 1: lock the existing rows, and decide the requests that the row alone decides.
    if uses_queue then
        -- The query below would decide nothing, and would delay every handoff.
        verdicts := array[null::int2];
    else
        select array_agg(decided.ctid), array_agg(decided.verdict) into addresses, verdicts from (
            select key_row.ctid, case
                when key_row.ctid is null then case
                    when (select true from @SCHEMA@.keys skipped where skipped.key = request.key) then @RETRY_ALONE@
                    when kinds[i] = @ACQUIRE@ then @NEW_KEY@
                    else @NOTHING_TO_RELEASE@ end
                when kinds[i] = @RELEASE@ then case
                    when key_row.crowd then null
                    when key_row.owner is distinct from request.owner then @NOTHING_TO_RELEASE@
                    when key_row.until > now then @RELEASED@ end
                when key_row.raw >= @MAX_TOKEN@ then case when not key_row.crowd then @TOKENS_EXHAUSTED@ end
                when key_row.owner is null or key_row.until <= now then
                    case when modes[i] = @EXCLUSIVE@ and not key_row.crowd then @GRANTED@ end
                when key_row.owner = request.owner then case when modes[i] = @EXCLUSIVE@ then @ALREADY_HELD@ end
                when not key_row.crowd and not joins[i] and modes[i] <> @PERMITS@ then @BUSY@
                end::int2 as verdict
            from unnest(keys, owners) with ordinality request(key, owner, i)
            left join lateral (
                select key_row.ctid, key_row.raw, key_row.crowd, key_row.owner, key_row.until
                from @SCHEMA@.keys key_row where key_row.key = request.key for update skip locked
            ) key_row on true
            order by i
        ) decided;
        -- A key has several rows, so the arrays do not match the requests.
        if cardinality(verdicts) > request_count then
            raise undefined_table using message = 'the unique key of keys (key) is missing';
        end if;
    end if;
    queue_indexes := array_positions(verdicts, null);

    -- Step 2: execute those requests. Each statement has a startup cost, so it runs only if a request needs it.
    if @RELEASED@ = any(verdicts) then
        update @SCHEMA@.keys key_row set owner = null, until = now, host = null, since = null, value = null
            where key_row.ctid = any(array(select addresses[unnest(array_positions(verdicts, @RELEASED@::int2))]))
                and key_row.key = any(array(select keys[unnest(array_positions(verdicts, @RELEASED@::int2))]));
    end if;
    if @GRANTED@ = any(verdicts) then
        -- Step 1 has skipped a duplicate row if another transaction had locked it. A search by key finds that too.
        return query update @SCHEMA@.keys key_row
            set raw = greatest(key_row.raw + 1, min_token), owner = owners[i], until = now + terms[i],
                host = fly.host, since = now / 1000, value = vals[i]
            from unnest(array_positions(verdicts, @GRANTED@::int2)) i where key_row.key = keys[i]
            returning i, verdicts[i], key_row.raw, terms[i], null::int4, null::text, null::text;
        get diagnostics written_rows = row_count;
        if written_rows > cardinality(array_positions(verdicts, @GRANTED@::int2)) then
            raise undefined_table using message = 'the unique key of keys (key) is missing';
        end if;
    end if;
    if @ALREADY_HELD@ = any(verdicts) then
        return query update @SCHEMA@.keys key_row
            set raw = greatest(key_row.raw + 1, min_token), host = fly.host, value = vals[i]
            from unnest(array_positions(verdicts, @ALREADY_HELD@::int2)) i
            where key_row.ctid = addresses[i] and key_row.key = keys[i]
            returning i, verdicts[i], key_row.raw, key_row.until - now, null::int4, null::text, null::text;
    end if;
    if @BUSY@ = any(verdicts) then
        return query select i, verdicts[i], null::int8, key_row.until - now, null::int4, key_row.host, null::text
            from unnest(array_positions(verdicts, @BUSY@::int2)) i
            join @SCHEMA@.keys key_row on key_row.ctid = addresses[i] and key_row.key = keys[i];
    end if;
    foreach verdict in array array[@RELEASED@, @NOTHING_TO_RELEASE@, @RETRY_ALONE@, @TOKENS_EXHAUSTED@]::int2[] loop
        foreach at in array array_positions(verdicts, verdict) loop
            return next;
        end loop;
    end loop;

    -- Step 3: insert the new keys. An exclusive request is granted with its row, and any other in step 4.
    new_indexes := array_positions(verdicts, @NEW_KEY@::int2);
    if new_indexes <> '{}' then
        -- A prune takes this lock exclusively. The floor is read after it, so it covers every deleted key.
        perform set_config('lock_timeout', case when alone then '1500ms' else '100ms' end, true);
        perform pg_advisory_xact_lock_shared(@NEW_KEYS_LOCK@);
        select meta.floor into token_floor from @SCHEMA@.meta meta;
        if not found then
            raise undefined_table using message = 'the table meta is empty';
        end if;
        now := @SCHEMA@.clock();
        min_token := greatest(token_floor + 1, case when now < @CLOCK_LIMIT@ then now end);
        -- `on conflict` would search the index twice, and write a further WAL record for each key.
        begin
            insert into @SCHEMA@.keys (key, raw, owner, until, host, since, value)
            select keys[i],
                case modes[i] when @EXCLUSIVE@ then min_token else token_floor end,
                case modes[i] when @EXCLUSIVE@ then owners[i] end,
                case modes[i] when @EXCLUSIVE@ then now + terms[i] else now end,
                case modes[i] when @EXCLUSIVE@ then fly.host end,
                case modes[i] when @EXCLUSIVE@ then now / 1000 end,
                case modes[i] when @EXCLUSIVE@ then vals[i] end
            from unnest(new_indexes) i;
            verdict := @GRANTED@;
            raw := min_token;
            keys_probe := new_indexes[1];
        exception when unique_violation then
            -- This has rolled back all new keys, and nothing else. Clients repeat a lone request only after an error.
            if alone then
                raise exception 'another transaction has inserted the same key' using errcode = '40001';
            end if;
            verdict := @RETRY_ALONE@;
        end;
        foreach at in array new_indexes loop
            if verdict = @GRANTED@ and modes[at] <> @EXCLUSIVE@ then
                queue_indexes := array_append(queue_indexes, at);
            else
                left_us := case verdict when @GRANTED@ then terms[at] end;
                return next;
            end if;
        end loop;
    end if;

    -- Step 4: execute the other requests, one at a time. They involve waiters, shared holders or permits, or
    -- release an expired lock.
    if queue_indexes <> '{}' and joins[array_position(kinds, @RELEASE@::int2)] then
        perform set_config('tenure.defers_handoffs', 'on', true);
    end if;
    skips_flush := skips_flush and cardinality(queue_indexes) = request_count;
    foreach at in array queue_indexes loop
        executed := @SCHEMA@.execute_with_queue(client, fly.host, kinds[at], keys[at], owners[at], modes[at],
            takes[at], totals[at], terms[at], vals[at], joins[at], skips_flush);
        skips_flush := executed.skips_flush;
        verdict := executed.verdict;
        raw := executed.raw;
        left_us := executed.left_us;
        ahead := executed.ahead;
        holder := executed.holder;
        detail := executed.detail;
        if verdict in (@GRANTED@, @ALREADY_HELD@) and modes[at] <> @EXCLUSIVE@ then
            holds_probe := at;
        elsif verdict = @GRANTED@ then
            -- An exclusive grant inserts no holder, but `holds` may not have been loaded while it lacks its key.
            holds_probe := coalesce(holds_probe, at);
        elsif ahead is not null then
            places_probe := at;
        end if;
        return next;
    end loop;
    if keys_probe is not null then
        perform @SCHEMA@.tenure_probe_key('keys', '{key}', keys[keys_probe], null);
    end if;
    if holds_probe is not null then
        perform @SCHEMA@.tenure_probe_key('holds', '{key, owner}', keys[holds_probe], owners[holds_probe]);
    end if;
    if places_probe is not null then
        perform @SCHEMA@.tenure_probe_key('places', '{key, seq}', keys[places_probe], owners[places_probe]);
    end if;
    -- A crash can then lose only changes of queue entries, whose waiters join again.
    if skips_flush then
        perform set_config('synchronous_commit', 'off', true);
    end if;
end
$$;
