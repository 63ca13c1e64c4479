-- Acquires, renews and releases session locks.
--
-- Inputs: `p_lock` is the ID of the key's advisory lock, `p_term` a TTL, and `p_linger` the TTL of a queue
-- entry. `p_life` is the ID of the client's liveness lock, and `p_channel` its channel for notifications.
-- Reply: see each function. `pid` is the backend that has executed the call, so the client notices if it has
-- changed.
--
-- Invariants:
-- * Only the advisory lock excludes other clients. The queue decides whose turn it is to take that lock.
-- * Each statement has its own snapshot, so a release sees every queue entry that existed before the unlock.

-- Returns the first queue entry that has not expired and whose client holds its liveness lock. Removes the
-- entries ahead of it. That lock has a two-part ID, so it cannot collide with a key's.
create or replace function @SCHEMA@.session_first(p_lock bigint) returns @SCHEMA@.session_places
language plpgsql volatile as $$
declare
    head @SCHEMA@.session_places;
begin
    for head in select * from @SCHEMA@.session_places entry where entry.lock = p_lock order by entry.seq loop
        if head.deadline > @SCHEMA@.session_now()
            and not pg_try_advisory_xact_lock_shared(
                (head.life >> 31)::int, (head.life & 2147483647)::int) then
            return head;
        end if;
        delete from @SCHEMA@.session_places entry where entry.lock = head.lock and entry.seq = head.seq;
    end loop;
    return null;
end $$;

-- Returns the number of waiters ahead of an entry. Beyond MAX_COUNTED_WAITERS entries, it returns an upper bound.
create or replace function @SCHEMA@.session_before(p_lock bigint, p_seq bigint, p_clock bigint) returns integer
language plpgsql stable
set enable_seqscan = off
set enable_bitmapscan = off
set jit = off
as $$
declare
    counted record;
begin
    select count(*) as entries, count(*) filter (where entry.deadline > p_clock) as waiters,
        min(entry.seq) as first_seq
        into counted from (
            select entry.seq, entry.deadline from @SCHEMA@.session_places entry
                where entry.lock = p_lock and entry.seq < p_seq
                order by entry.seq limit @MAX_COUNTED_WAITERS@ + 1
        ) entry;
    if counted.entries > @MAX_COUNTED_WAITERS@ then
        return least(p_seq - counted.first_seq, @MAX_QUEUE_LENGTH@);
    end if;
    return counted.waiters;
end $$;

-- Tells a waiter to try the lock. The notification is only a hint.
create or replace function @SCHEMA@.session_wake(place @SCHEMA@.session_places) returns void
language sql volatile as $$
    select pg_notify(place.channel, 'wake ' || place.lock || ' ' || encode(place.owner, 'hex'))
$$;

-- Executes an acquire request.
--
-- `p_how` is TRY_ONCE, JOIN_QUEUE or RETRY_FROM_QUEUE. `p_try` is false if another owner in this session
-- holds the lock, because the server would grant it again. `p_most` is the maximum length of the queue.
--
-- `verdict` is SESSION_GRANTED, SESSION_BUSY, SESSION_QUEUE_FULL, SESSION_ENTRY_GONE, or
-- SESSION_TOKEN_TOO_SMALL if the token does not exceed `p_floor`.
create or replace function @SCHEMA@.session_claim(
    p_how smallint, p_try boolean, p_lock bigint, p_key text, p_owner bytea, p_life bigint, p_channel text,
    p_host text, p_term bigint, p_value bytea, p_floor bigint, p_linger bigint, p_most integer,
    out verdict smallint, out pid integer, out raw bigint, out ahead integer, out left_us bigint,
        out holder text)
language plpgsql volatile as $$
#variable_conflict use_column
declare
    head @SCHEMA@.session_places;
    own_seq bigint;
    queue_length bigint;
begin
    pid := pg_backend_pid();
    if p_try and pg_try_advisory_lock(p_lock) then
        if exists (select from @SCHEMA@.session_places entry where entry.lock = p_lock) then
            head := @SCHEMA@.session_first(p_lock);
        end if;
        if (head.seq is null and p_how < @RETRY_FROM_QUEUE@) or head.owner = p_owner then
            raw := nextval('@SCHEMA@.session_tokens');
            if raw <= p_floor then
                perform pg_advisory_unlock(p_lock);
                verdict := @SESSION_TOKEN_TOO_SMALL@;
                return;
            end if;
            insert into @SCHEMA@.session_holds as hold (lock, key, pid, owner, channel, raw, until, since_ms,
                host, value)
                values (p_lock, p_key, pid, p_owner, p_channel, raw, @SCHEMA@.session_now() + p_term,
                    @SCHEMA@.session_now() / 1000, p_host, p_value)
                on conflict (lock) do update
                    set key = excluded.key, pid = excluded.pid, owner = excluded.owner,
                    channel = excluded.channel, raw = excluded.raw, until = excluded.until,
                        since_ms = excluded.since_ms,
                    host = excluded.host, value = excluded.value;
            if head.seq is not null then
                delete from @SCHEMA@.session_places entry where entry.lock = p_lock and entry.seq = head.seq;
            end if;
            verdict := @SESSION_GRANTED@;
            return;
        end if;
        -- Another waiter is first. It may have tried just now and found the lock taken here, so it is notified again.
        perform pg_advisory_unlock(p_lock);
        if head.seq is not null then
            perform @SCHEMA@.session_wake(head);
        end if;
    end if;
    if p_how = @JOIN_QUEUE@ then
        -- The range of sequence numbers is an upper bound on the length of the queue.
        select max(entry.seq) - min(entry.seq) + 1 into queue_length from @SCHEMA@.session_places entry
            where entry.lock = p_lock;
        if queue_length >= p_most then
            delete from @SCHEMA@.session_places entry
                where entry.lock = p_lock and entry.deadline <= @SCHEMA@.session_now();
            select count(*) into queue_length from @SCHEMA@.session_places entry
                where entry.lock = p_lock and entry.owner <> p_owner;
            if queue_length >= p_most then
                verdict := @SESSION_QUEUE_FULL@;
                return;
            end if;
        end if;
        insert into @SCHEMA@.session_places as entry (lock, owner, life, channel, deadline)
            values (p_lock, p_owner, p_life, p_channel, @SCHEMA@.session_now() + p_linger)
            on conflict (lock, owner) do update
                set life = excluded.life, channel = excluded.channel, deadline = excluded.deadline
            returning entry.seq into own_seq;
    elsif p_how = @RETRY_FROM_QUEUE@ then
        select entry.seq into own_seq from @SCHEMA@.session_places entry
            where entry.lock = p_lock and entry.owner = p_owner;
    end if;
    if p_how > @TRY_ONCE@ and own_seq is null then
        verdict := @SESSION_ENTRY_GONE@;
        return;
    end if;
    -- A waiter that has just joined retries from the queue, and gets the count then.
    if p_how = @RETRY_FROM_QUEUE@ then
        ahead := @SCHEMA@.session_before(p_lock, own_seq, @SCHEMA@.session_now());
    end if;
    verdict := @SESSION_BUSY@;
    select greatest(hold.until - @SCHEMA@.session_now(), 0), hold.host into left_us, holder
        from @SCHEMA@.session_holds hold where hold.lock = p_lock;
end $$;

-- Refreshes queue entries in one statement, and returns the number of waiters ahead of each. An expired entry
-- gets no row. So does a locked one, because another transaction locks an entry only to remove it.
--
-- The settings keep the plan on the indexes, so that a refresh does not read the whole queue.
create or replace function @SCHEMA@.session_refresh(
    p_locks bigint[], p_owners bytea[], p_lingers bigint[], p_life bigint, p_channel text)
returns table (at bigint, pid integer, ahead integer, left_us bigint, holder text) language plpgsql volatile
set enable_seqscan = off
set enable_bitmapscan = off
set enable_hashjoin = off
set enable_mergejoin = off
set jit = off
as $$
#variable_conflict use_column
declare
    clock bigint := @SCHEMA@.session_now();
begin
    return query
        with own_entries as materialized (
            select request.at, request.lock, entry.seq, request.entry_ttl
                from unnest(p_locks, p_owners, p_lingers) with ordinality request(lock, owner, entry_ttl, at)
                    cross join lateral (
                    select entry.seq from @SCHEMA@.session_places entry
                        where entry.lock = request.lock and entry.owner = request.owner
                            and entry.deadline > clock for update skip locked) entry
        ), refreshed as (
            update @SCHEMA@.session_places entry
                set life = p_life, channel = p_channel, deadline = clock + own.entry_ttl
                from own_entries own where entry.lock = own.lock and entry.seq = own.seq
        )
        select entry.at, pg_backend_pid(), @SCHEMA@.session_before(entry.lock, entry.seq, clock),
                greatest(hold.until - clock, 0), hold.host
            from own_entries entry left join lateral (select hold.until, hold.host
                from @SCHEMA@.session_holds hold where hold.lock = entry.lock) hold on true;
end $$;

-- Gives a lock of this session a new value and a new token. Its expiry stays the same.
create or replace function @SCHEMA@.session_again(p_lock bigint, p_owner bytea, p_value bytea,
    out pid integer, out raw bigint)
language plpgsql volatile as $$
#variable_conflict use_column
begin
    update @SCHEMA@.session_holds hold set value = p_value, raw = nextval('@SCHEMA@.session_tokens')
        where hold.lock = p_lock and hold.owner = p_owner and hold.pid = pg_backend_pid()
            returning hold.pid, hold.raw into pid, raw;
end $$;

-- Releases a lock of this session if `p_held` is true, and otherwise leaves the queue. Wakes the waiter whose
-- turn it now is. `was` tells whether the lock or entry existed. `p_key` is passed only for the server's log.
create or replace function @SCHEMA@.session_release(p_lock bigint, p_key text, p_owner bytea, p_held boolean,
    out pid integer, out was boolean)
language plpgsql volatile as $$
#variable_conflict use_column
declare
    head @SCHEMA@.session_places;
    removed_seq bigint;
begin
    pid := pg_backend_pid();
    if p_held then
        was := pg_advisory_unlock(p_lock);
    else
        delete from @SCHEMA@.session_places entry where entry.lock = p_lock and entry.owner = p_owner
            returning entry.seq into removed_seq;
        was := removed_seq is not null;
    end if;
    if (p_held or was) and exists (select from @SCHEMA@.session_places entry where entry.lock = p_lock) then
        head := @SCHEMA@.session_first(p_lock);
        if head.seq is not null and (p_held or head.seq > removed_seq) then
            perform @SCHEMA@.session_wake(head);
        end if;
    end if;
end $$;

-- Proves that the session is alive, and with it all of its locks. Stores their new expiry for other clients
-- to read.
create or replace function @SCHEMA@.session_renew(
    p_locks bigint[], p_keys text[], p_owners bytea[], p_terms bigint[])
returns integer language plpgsql volatile as $$
begin
    update @SCHEMA@.session_holds hold set until = greatest(hold.until, @SCHEMA@.session_now() + request.ttl)
        from unnest(p_locks, p_owners, p_terms) request (lock, owner, ttl)
        where hold.lock = request.lock and hold.owner = request.owner and hold.pid = pg_backend_pid();
    return pg_backend_pid();
end $$;

-- Stores a run record. The call must run in the session that holds the key, which proves that it is still
-- held.
create or replace function @SCHEMA@.session_note(p_lock bigint, p_owner bytea, p_key text, p_record bytea,
    out pid integer, out stored boolean)
language plpgsql volatile as $$
#variable_conflict use_column
declare
    -- As in `note`, an older write is ignored. A shared function would need a grant that released clients may lack.
    marker bytea := decode(';owner=' || encode(p_owner, 'hex') || ';write=', 'escape');
begin
    pid := pg_backend_pid();
    stored := exists (select from @SCHEMA@.session_holds hold
        where hold.lock = p_lock and hold.owner = p_owner and hold.pid = pg_backend_pid());
    if stored then
        insert into @SCHEMA@.session_notes as run (key, record, stored)
            values (p_key, p_record, @SCHEMA@.session_now())
            on conflict (key) do update set record = excluded.record, stored = excluded.stored
                where not (position(marker in excluded.record) > 0 and position(marker in run.record) > 0
                    and substring(excluded.record from position(marker in excluded.record) + length(marker) for 10)
                        < substring(run.record from position(marker in run.record) + length(marker) for 10));
    end if;
end $$;
