-- Acquires, releases and renews on one key that has waiters or shared holders, or is about to get them. `fly`
-- and `renew` handle all other keys themselves.
--
-- Inputs: one request of those functions, or the key's row as `k`. `clock` is the current time.
-- Reply: the verdict and the columns that those functions return for the request.
--
-- Invariants:
-- * The caller has locked the key's row, which protects its holders and its queue entries too.
-- * The weights of the holders never add up to more than the key's capacity.
-- * Waiters are admitted in order, and a new holder never overtakes a waiter whose entry has not expired.
-- * Every grant gets a greater token than the one before.

-- Returns the current time in microseconds since the Unix epoch.
create or replace function @SCHEMA@.clock() returns bigint language sql volatile as $$
    select (extract(epoch from clock_timestamp()) * 1000000)::bigint
$$;

-- Returns how much of the key's capacity a holder takes. An exclusive holder takes all of it.
create or replace function @SCHEMA@.weight(mode smallint, take int) returns bigint
    language sql immutable as $$
    select case mode when @EXCLUSIVE@ then @LOCK_CAPACITY@ when @SHARED@ then 1 else take end
$$;

-- Returns the key's capacity: the total of a semaphore, and otherwise more than all readers can take.
create or replace function @SCHEMA@.whole(mode smallint, total int) returns bigint
    language sql immutable as $$
    select case mode when @PERMITS@ then total else @LOCK_CAPACITY@ end
$$;

-- Returns three queue refresh intervals. That is the TTL of a queue entry, and the first TTL after a handoff.
create or replace function @SCHEMA@.short(term bigint) returns bigint language sql immutable as $$
    select 3 * least(term / 3, @MAX_REFRESH_INTERVAL@)
$$;

-- Returns the token that follows `raw`. Tokens follow the clock, so that they keep increasing after a loss of
-- data. A clock beyond CLOCK_LIMIT is wrong, and is ignored.
create or replace function @SCHEMA@.next(raw bigint, clock bigint) returns bigint language sql immutable as $$
    select greatest(raw + 1, case when clock < @CLOCK_LIMIT@ then clock end)
$$;

-- Returns the address of an owner's queue entry. The planner rates both indexes of `places` alike while queues are
-- short, and the wrong one reads the whole queue. Only the right one gives this order. An address is unique
-- only within a partition, so callers also compare the key.
create or replace function @SCHEMA@.entry_of(key text, owner bytea) returns tid language plpgsql stable as $$
#variable_conflict use_column
begin
    return (select entry.ctid from @SCHEMA@.places entry
        where entry.key = entry_of.key and entry.owner between entry_of.owner and entry_of.owner
        order by entry.owner limit 1);
end
$$;

-- Records until when a queue is full, so that further requests need not count it. Null removes the record. The
-- negated time replaces the `seq` of the first entry, which keeps the order and is deleted with that entry.
create or replace function @SCHEMA@.set_full_until(key text, full_until bigint) returns void language plpgsql as $$
#variable_conflict use_column
begin
    with front as (
        select entry.ctid, entry.seq from @SCHEMA@.places entry
            where entry.key = set_full_until.key order by entry.seq limit 2
    )
    update @SCHEMA@.places entry set seq = coalesce(-full_until, (select front.seq - 1 from front offset 1), 0)
        where entry.ctid = (select front.ctid from front limit 1) and entry.key = set_full_until.key
            and (full_until is not null or entry.seq < 0);
end
$$;

-- Removes expired holders and hands the key to the waiters that fit, in order. A waiter gets a short TTL,
-- because it may have gone away, and a notification if it listens. If `fly` defers the notifications, they are
-- appended to a setting of the session, which a rollback restores.
--
-- Returns the changed row, which the caller must save. `taken` is the weight of all holders, `many` the
-- number of rows in `holds`, and `queued` whether waiters remain.
create or replace function @SCHEMA@.settle(inout k @SCHEMA@.keys, clock bigint, out taken bigint,
    out many bigint,
    out queued boolean)
language plpgsql as $$
#variable_conflict use_column
declare
    head record;
    first_expiry bigint;
    handoff_ttl bigint;
    payload text;
    deferred text[];
begin
    if k.owner is not null and k.until <= clock then
        k.owner := null;
    end if;
    select count(*), sum(@SCHEMA@.weight(hold.mode, hold.take)), min(hold.until)
        into many, taken, first_expiry
        from @SCHEMA@.holds hold where hold.key = k.key;
    if first_expiry <= clock then
        delete from @SCHEMA@.holds hold where hold.key = k.key and hold.until <= clock;
        k.until := case when k.owner is null then clock else k.until end;
        select count(*), sum(@SCHEMA@.weight(hold.mode, hold.take)) into many, taken
            from @SCHEMA@.holds hold where hold.key = k.key;
    end if;
    taken := coalesce(taken, 0) + case when k.owner is null then 0 else @LOCK_CAPACITY@ end;

    -- Each entry at the head is either admitted or has expired, until one must keep waiting.
    queued := false;
    for head in select entry.ctid, entry.* from @SCHEMA@.places entry where entry.key = k.key order by entry.seq loop
        queued := true;
        if head.deadline > clock then
            exit when taken + @SCHEMA@.weight(head.mode, head.take) > @SCHEMA@.whole(head.mode, head.total);
            exit when k.raw >= @MAX_TOKEN@;
            taken := taken + @SCHEMA@.weight(head.mode, head.take);
            k.raw := @SCHEMA@.next(k.raw, clock);
            handoff_ttl := @SCHEMA@.short(head.term);
            if head.mode = @EXCLUSIVE@ then
                k.owner := head.owner;
                k.until := clock + handoff_ttl;
                k.host := head.host;
                k.since := clock / 1000;
                k.value := head.value;
            else
                many := many + 1;
                insert into @SCHEMA@.holds values (k.key, head.owner, head.mode, head.take, head.total, k.raw,
                    clock + handoff_ttl, head.host, clock / 1000, head.value);
            end if;
            if head.client <> '' then
                payload := 'g1:' || encode(head.owner, 'hex') || ':' || k.raw
                    || ':' || handoff_ttl / 1000 || ':' || k.key;
                if current_setting('tenure.defers_handoffs', true) = 'on' then
                    deferred := array_append(deferred, json_build_object('channel', head.client,
                        'payload', payload, 'key', k.key, 'owner', head.owner, 'raw', k.raw)::text);
                else
                    perform pg_notify(head.client, payload);
                end if;
            end if;
        end if;
        delete from @SCHEMA@.places entry where entry.ctid = head.ctid and entry.key = k.key;
        queued := false;
    end loop;
    k.crowd := queued or many > 0;
    if deferred is not null then
        perform set_config('tenure.deferred_handoffs',
            concat(current_setting('tenure.deferred_handoffs', true), array_to_string(deferred, ','), ','),
            false);
    end if;
end
$$;

-- Writes the row of a key.
create or replace function @SCHEMA@.save(k @SCHEMA@.keys) returns void language plpgsql as $$
#variable_conflict use_column
declare
    saved_rows int;
begin
    update @SCHEMA@.keys key_row set raw = k.raw, crowd = k.crowd, owner = k.owner, until = k.until,
        host = case when k.owner is not null then k.host end,
        since = case when k.owner is not null then k.since end,
        value = case when k.owner is not null then k.value end
        where key_row.key = k.key;
    get diagnostics saved_rows = row_count;
    if saved_rows > 1 then
        raise undefined_table using message = 'the unique key of keys (key) is missing';
    end if;
end
$$;

-- Describes what blocks a request: the time until the first lock expires, and the host of the oldest holder.
create or replace function @SCHEMA@.way(k @SCHEMA@.keys, clock bigint, out left_us bigint, out holder text)
language plpgsql stable as $$
#variable_conflict use_column
begin
    if k.owner is not null then
        left_us := k.until - clock;
        holder := k.host;
    else
        select min(hold.until) - clock, (array_agg(hold.host order by hold.raw))[1] into left_us, holder
            from @SCHEMA@.holds hold where hold.key = k.key;
    end if;
end
$$;

-- Returns the number of waiters ahead of an entry. Beyond MAX_COUNTED_WAITERS entries, it returns an upper bound.
create or replace function @SCHEMA@.before(key text, seq bigint, clock bigint) returns int
    language plpgsql stable as $$
#variable_conflict use_column
declare
    counted record;
begin
    select count(*) as entries, count(*) filter (where entry.deadline > clock) as waiters,
        min(entry.seq) as first_seq
        into counted from (
            select entry.seq, entry.deadline from @SCHEMA@.places entry
                where entry.key = before.key and entry.seq < before.seq
                order by entry.seq limit @MAX_COUNTED_WAITERS@ + 1
        ) entry;
    if counted.entries > @MAX_COUNTED_WAITERS@ then
        return least(before.seq - counted.first_seq, @MAX_QUEUE_LENGTH@);
    end if;
    return counted.waiters;
end
$$;

-- Executes an acquire request.
create or replace function @SCHEMA@.enter(client text, host text, key text, owner bytea, mode smallint,
    take int,
    total int, term bigint, val bytea, joins boolean, clock bigint,
    out verdict smallint, out raw bigint, out left_us bigint, out ahead int, out holder text, out detail text)
language plpgsql as $$
#variable_conflict use_column
declare
    k @SCHEMA@.keys;
    settled record;
    queue record;
    own record;
    in_use record;
    own_seq bigint;
    first_seq bigint;
    full_until bigint;
    expiry bigint;
    fits boolean;
begin
    select * into k from @SCHEMA@.keys key_row where key_row.key = enter.key;

    -- Most requests here join a short queue behind an exclusive holder. Nobody can be admitted then.
    if joins and enter.mode <> @PERMITS@ and k.owner <> enter.owner and k.until > clock then
        select coalesce(max(entry.seq), 0) + 1 as next_seq,
            count(*) filter (where entry.deadline > clock) as waiters,
            count(*) < @MAX_COUNTED_WAITERS@ and count(*) filter (where entry.owner = enter.owner) = 0 as may_append
            into queue from (
                select entry.seq, entry.deadline, entry.owner from @SCHEMA@.places entry
                    where entry.key = enter.key order by entry.seq limit @MAX_COUNTED_WAITERS@
            ) entry;
        if queue.may_append then
            insert into @SCHEMA@.places values (enter.key, queue.next_seq, enter.owner, enter.mode,
                enter.take, enter.total, enter.client, enter.term, clock + @SCHEMA@.short(enter.term),
                enter.host, enter.val);
            if not k.crowd then
                update @SCHEMA@.keys key_row set crowd = true where key_row.key = enter.key;
            end if;
            verdict := @BUSY@;
            ahead := queue.waiters;
            left_us := k.until - clock;
            holder := k.host;
            return;
        end if;
    end if;

    settled := @SCHEMA@.settle(k, clock);
    k := settled.k;
    -- Find the owner's own lock, and the mode in which the key is in use. That is the mode of a holder, or
    -- else of the first waiter. A holder may convert its own lock, unless that consists of permits.
    if k.owner is not null then
        select k.owner, @EXCLUSIVE@::smallint as mode, 0 as total, @LOCK_CAPACITY@ as weight, k.until into own
            where k.owner = enter.owner;
        select @EXCLUSIVE@::smallint as mode, 0 as total into in_use where k.owner <> enter.owner;
    else
        select hold.owner, hold.mode, hold.total, @SCHEMA@.weight(hold.mode, hold.take) as weight, hold.until
            into own
            from @SCHEMA@.holds hold
                where settled.many > 0 and hold.key = enter.key and hold.owner = enter.owner;
        select hold.mode, hold.total into in_use from @SCHEMA@.holds hold
            where settled.many > 0 and hold.key = enter.key
                and (hold.owner <> enter.owner or hold.mode = @PERMITS@) limit 1;
    end if;
    if in_use.mode is null and settled.queued then
        select entry.mode, entry.total into in_use from @SCHEMA@.places entry where entry.key = enter.key
            and (entry.owner <> enter.owner or entry.mode = @PERMITS@) order by entry.seq limit 1;
    end if;
    if (in_use.mode = @PERMITS@) <> (enter.mode = @PERMITS@)
        or (in_use.mode = @PERMITS@ and in_use.total <> enter.total) then
        verdict := @MODE_CONFLICT@;
        detail := case in_use.mode when @EXCLUSIVE@ then 'exclusive' when @SHARED@ then 'shared'
            else 'permits ' || in_use.total end;
        perform @SCHEMA@.save(k);
        return;
    end if;
    fits := settled.taken - coalesce(own.weight, 0) + @SCHEMA@.weight(enter.mode, enter.take)
        <= @SCHEMA@.whole(enter.mode, enter.total);

    -- A repeated request refreshes the queue entry, and keeps its position.
    if own.owner is null and settled.queued then
        update @SCHEMA@.places entry set deadline = clock + @SCHEMA@.short(enter.term), value = enter.val,
            client = enter.client
            where entry.ctid = @SCHEMA@.entry_of(enter.key, enter.owner) and entry.key = enter.key
                and entry.deadline > clock
            returning entry.seq into own_seq;
    end if;

    -- Grant the request if there is room. Only a holder may pass the waiters.
    if fits and (own.owner is not null or not settled.queued) then
        if k.raw >= @MAX_TOKEN@ then
            verdict := @TOKENS_EXHAUSTED@;
            perform @SCHEMA@.save(k);
            return;
        end if;
        k.raw := @SCHEMA@.next(k.raw, clock);
        raw := k.raw;
        -- A holder gets a new value and a new token, but keeps its expiry.
        verdict := case when own.owner is null then @GRANTED@ else @ALREADY_HELD@ end;
        expiry := coalesce(own.until, clock + term);
        left_us := expiry - clock;
        if own.mode <> @EXCLUSIVE@ then
            delete from @SCHEMA@.holds hold where hold.key = enter.key and hold.owner = enter.owner;
        end if;
        if enter.mode = @EXCLUSIVE@ then
            k.owner := enter.owner;
            k.until := expiry;
            k.host := enter.host;
            k.since := clock / 1000;
            k.value := enter.val;
        else
            k.owner := null;
            k.until := clock;
            k.crowd := true;
            insert into @SCHEMA@.holds values (enter.key, enter.owner, enter.mode, enter.take, enter.total,
                raw, expiry, enter.host, clock / 1000, enter.val);
        end if;
        if verdict = @ALREADY_HELD@ then
            -- A holder that now takes less may admit others.
            settled := @SCHEMA@.settle(k, clock);
            k := settled.k;
        end if;
        perform @SCHEMA@.save(k);
        return;
    end if;

    -- The request is blocked. It joins the queue if it has asked to.
    verdict := @BUSY@;
    if own_seq is null and own.owner is null and joins then
        -- With outdated statistics, `min` and `max` would read the whole queue.
        own_seq := 1 + coalesce((select entry.seq from @SCHEMA@.places entry
            where entry.key = enter.key order by entry.seq desc limit 1), 0);
        first_seq := (select entry.seq from @SCHEMA@.places entry
            where entry.key = enter.key order by entry.seq limit 1);
        if -first_seq > clock then
            full_until := -first_seq;
        elsif own_seq - first_seq >= @MAX_QUEUE_LENGTH@ then
            delete from @SCHEMA@.places entry where entry.key = enter.key and entry.deadline <= clock;
            select min(entry.deadline) into full_until from @SCHEMA@.places entry where entry.key = enter.key
                having count(*) >= @MAX_QUEUE_LENGTH@;
            perform @SCHEMA@.set_full_until(enter.key, full_until);
        end if;
        if full_until is not null then
            verdict := @QUEUE_FULL@;
            perform @SCHEMA@.save(k);
            return;
        end if;
        -- An expired queue entry of this owner would conflict with the new one.
        if first_seq is not null then
            delete from @SCHEMA@.places entry
                where entry.ctid = @SCHEMA@.entry_of(enter.key, enter.owner) and entry.key = enter.key;
        end if;
        insert into @SCHEMA@.places values (enter.key, own_seq, enter.owner, enter.mode, enter.take,
            enter.total, enter.client, enter.term, clock + @SCHEMA@.short(enter.term), enter.host, enter.val);
        k.crowd := true;
    end if;
    if own_seq is not null then
        ahead := @SCHEMA@.before(enter.key, own_seq, clock);
    end if;
    perform @SCHEMA@.save(k);
    select blocker.left_us, blocker.holder into left_us, holder from @SCHEMA@.way(k, clock) blocker;
end
$$;

-- Removes the owner's lock or queue entry, and admits waiters. Returns whether that lock or entry had not
-- expired.
create or replace function @SCHEMA@.leave(key text, owner bytea, clock bigint) returns boolean
language plpgsql as $$
#variable_conflict use_column
declare
    k @SCHEMA@.keys;
    settled record;
    expiry bigint;
begin
    select * into k from @SCHEMA@.keys key_row where key_row.key = leave.key;
    if k.owner = leave.owner then
        expiry := k.until;
        k.owner := null;
        k.until := clock;
    else
        delete from @SCHEMA@.holds hold where hold.key = leave.key and hold.owner = leave.owner
            returning hold.until into expiry;
        if expiry is null then
            delete from @SCHEMA@.places entry
                where entry.ctid = @SCHEMA@.entry_of(leave.key, leave.owner) and entry.key = leave.key
                returning entry.deadline into expiry;
            if found then
                perform @SCHEMA@.set_full_until(leave.key, null);
            end if;
        elsif k.owner is null then
            k.until := clock;
        end if;
    end if;
    settled := @SCHEMA@.settle(k, clock);
    perform @SCHEMA@.save(settled.k);
    return coalesce(expiry > clock, false);
end
$$;

-- Renews a lock, or refreshes a queue entry.
create or replace function @SCHEMA@.refresh(client text, key text, owner bytea, term bigint, clock bigint,
    out verdict smallint, out left_us bigint, out ahead int, out ends_us bigint, out holder text)
language plpgsql as $$
#variable_conflict use_column
declare
    k @SCHEMA@.keys;
    settled record;
    expiry bigint;
    own_seq bigint;
begin
    select * into k from @SCHEMA@.keys key_row where key_row.key = refresh.key;
    if k.owner = refresh.owner and k.until > clock then
        -- An earlier refresh in the same call has just handed the key to this owner.
        expiry := greatest(k.until, clock + term);
        update @SCHEMA@.keys key_row set until = expiry where key_row.key = refresh.key;
    else
        update @SCHEMA@.holds hold set until = greatest(hold.until, clock + term)
            where hold.key = refresh.key and hold.owner = refresh.owner and hold.until > clock
                -- A parallel restore can load a holder after the key was handed to a waiter.
                and (k.owner is null or k.until <= clock)
                returning hold.until into expiry;
    end if;
    if expiry is not null then
        verdict := @HOLDS@;
        left_us := expiry - clock;
        return;
    end if;

    -- The owner does not hold the key, but may wait for it.
    update @SCHEMA@.places entry set deadline = clock + @SCHEMA@.short(refresh.term), client = refresh.client
        where entry.ctid = @SCHEMA@.entry_of(refresh.key, refresh.owner) and entry.key = refresh.key
            and entry.deadline > clock
        returning entry.seq into own_seq;
    if own_seq is null then
        verdict := @LOST@;
        return;
    end if;

    -- If a holder has expired, this waiter may now be admitted.
    settled := @SCHEMA@.settle(k, clock);
    if settled.k = k then
        -- No holder has expired, so there is nothing to write.
        null;
    else
        k := settled.k;
        if k.owner = refresh.owner then
            k.until := greatest(k.until, clock + term);
            expiry := k.until;
        else
            update @SCHEMA@.holds hold set until = greatest(hold.until, clock + term)
                where hold.key = refresh.key and hold.owner = refresh.owner returning hold.until into expiry;
        end if;
        perform @SCHEMA@.save(k);
    end if;
    if expiry is not null then
        verdict := @HOLDS@;
        left_us := expiry - clock;
        return;
    end if;
    verdict := @WAITS@;
    ahead := @SCHEMA@.before(refresh.key, own_seq, clock);
    select blocker.left_us, blocker.holder into ends_us, holder from @SCHEMA@.way(k, clock) blocker;
end
$$;
