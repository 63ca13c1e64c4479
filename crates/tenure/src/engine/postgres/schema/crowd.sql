-- The functions for a key with a crowd (waiters, or holders that share it), one key at a time. The caller has locked its row.

create or replace function @SCHEMA@.clock() returns bigint language sql volatile as $$
    select (extract(epoch from clock_timestamp()) * 1000000)::bigint
$$;

-- How much a mode takes: an exclusive one takes all there is.
create or replace function @SCHEMA@.weight(mode smallint, take int) returns bigint language sql immutable as $$
    select case mode when 1 then 1099511627776 when 2 then 1 else take end
$$;

create or replace function @SCHEMA@.whole(mode smallint, total int) returns bigint language sql immutable as $$
    select case mode when 3 then total else 1099511627776 end
$$;

-- A third of the term, at most a second, three times: the term of a queue entry, and of a hold that was handed over.
create or replace function @SCHEMA@.short(term bigint) returns bigint language sql immutable as $$
    select 3 * least(term / 3, 1000000)
$$;

-- The next number. A clock beyond what a number can hold is wrong, and counts for nothing.
create or replace function @SCHEMA@.next(raw bigint, clock bigint) returns bigint language sql immutable as $$
    select greatest(raw + 1, case when clock < 4503599627370496 then clock end)
$$;

-- Removes what has expired, and hands the key to the waiters that it admits, for a short term. Notifies those that listen.
-- Returns the new row, how much of the key is taken, how many rows of `holds` it has, and whether it has waiters.
create or replace function @SCHEMA@.settle(inout k @SCHEMA@.keys, clock bigint, out taken bigint, out many bigint,
    out queued boolean)
language plpgsql as $$
#variable_conflict use_column
declare
    head @SCHEMA@.places;
    soonest bigint;
    term bigint;
begin
    if k.owner is not null and k.until <= clock then
        k.owner := null;
    end if;
    select count(*), sum(@SCHEMA@.weight(h.mode, h.take)), min(h.until) into many, taken, soonest
        from @SCHEMA@.holds h where h.key = k.key;
    if soonest <= clock then
        delete from @SCHEMA@.holds h where h.key = k.key and h.until <= clock;
        k.until := case when k.owner is null then clock else k.until end;
        select count(*), sum(@SCHEMA@.weight(h.mode, h.take)) into many, taken
            from @SCHEMA@.holds h where h.key = k.key;
    end if;
    taken := coalesce(taken, 0) + case when k.owner is null then 0 else 1099511627776 end;
    queued := false;
    for head in select * from @SCHEMA@.places p where p.key = k.key order by p.seq loop
        queued := true;
        if head.deadline > clock then
            exit when taken + @SCHEMA@.weight(head.mode, head.take) > @SCHEMA@.whole(head.mode, head.total);
            exit when k.raw >= 9007199254740990;
            taken := taken + @SCHEMA@.weight(head.mode, head.take);
            k.raw := @SCHEMA@.next(k.raw, clock);
            term := @SCHEMA@.short(head.term);
            if head.mode = 1 then
                k.owner := head.owner;
                k.until := clock + term;
                k.host := head.host;
                k.since := clock / 1000;
                k.value := head.value;
            else
                many := many + 1;
                insert into @SCHEMA@.holds values (k.key, head.owner, head.mode, head.take, head.total, k.raw,
                    clock + term, head.host, clock / 1000, head.value);
            end if;
            if head.client <> '' then
                perform pg_notify(head.client,
                    'g1:' || encode(head.owner, 'hex') || ':' || k.raw || ':' || term / 1000 || ':' || k.key);
            end if;
        end if;
        delete from @SCHEMA@.places p where p.key = k.key and p.seq = head.seq;
        queued := false;
    end loop;
    k.crowd := queued or many > 0;
end
$$;

-- Writes the row of a key.
create or replace function @SCHEMA@.save(k @SCHEMA@.keys) returns void language plpgsql as $$
#variable_conflict use_column
begin
    update @SCHEMA@.keys t set raw = k.raw, crowd = k.crowd, owner = k.owner, until = k.until,
        host = case when k.owner is not null then k.host end,
        since = case when k.owner is not null then k.since end,
        value = case when k.owner is not null then k.value end
        where t.key = k.key;
end
$$;

-- When the first hold expires, and the host of a holder.
create or replace function @SCHEMA@.way(k @SCHEMA@.keys, clock bigint, out left_us bigint, out holder text)
language plpgsql stable as $$
#variable_conflict use_column
begin
    if k.owner is not null then
        left_us := k.until - clock;
        holder := k.host;
    else
        select min(h.until) - clock, (array_agg(h.host order by h.raw))[1] into left_us, holder
            from @SCHEMA@.holds h where h.key = k.key;
    end if;
end
$$;

-- How many waiters are ahead of an entry. In a long queue entries that left or expired count, too: the result is never too low,
-- and no scan of thousands of rows is needed.
create or replace function @SCHEMA@.before(key text, seq bigint, clock bigint) returns int language plpgsql stable as $$
#variable_conflict use_column
declare
    first bigint;
    many int;
begin
    select min(p.seq) into first from @SCHEMA@.places p where p.key = before.key;
    if before.seq - first > 256 then
        return least(before.seq - first, 1024);
    end if;
    select count(*) into many from @SCHEMA@.places p
        where p.key = before.key and p.seq < before.seq and p.deadline > clock;
    return many;
end
$$;

-- A claim of a key that has a crowd, or may get one.
create or replace function @SCHEMA@.enter(client text, host text, key text, owner bytea, mode smallint, take int,
    total int, term bigint, val bytea, joins boolean, clock bigint,
    out verdict smallint, out raw bigint, out left_us bigint, out ahead int, out holder text, out detail text)
language plpgsql as $$
#variable_conflict use_column
declare
    k @SCHEMA@.keys;
    settled record;
    mine record;
    other record;
    place bigint;
    waiting bigint;
    lasts bigint;
    fits boolean;
begin
    select * into k from @SCHEMA@.keys t where t.key = enter.key;
    settled := @SCHEMA@.settle(k, clock);
    k := settled.k;
    -- The own hold, and the entry that decides the mode in use: a holder, else the next waiter. The own hold may change its mode,
    -- but not from permits.
    if k.owner is not null then
        select k.owner, 1::smallint as mode, 0 as total, 1099511627776 as weight, k.until into mine
            where k.owner = enter.owner;
        select 1::smallint as mode, 0 as total into other where k.owner <> enter.owner;
    else
        select h.owner, h.mode, h.total, @SCHEMA@.weight(h.mode, h.take) as weight, h.until into mine
            from @SCHEMA@.holds h where settled.many > 0 and h.key = enter.key and h.owner = enter.owner;
        select h.mode, h.total into other from @SCHEMA@.holds h
            where settled.many > 0 and h.key = enter.key and (h.owner <> enter.owner or h.mode = 3) limit 1;
    end if;
    if other.mode is null and settled.queued then
        select p.mode, p.total into other from @SCHEMA@.places p where p.key = enter.key
            and (p.owner <> enter.owner or p.mode = 3) order by p.seq limit 1;
    end if;
    if (other.mode = 3) <> (enter.mode = 3) or (other.mode = 3 and other.total <> enter.total) then
        verdict := 7;
        detail := case other.mode when 1 then 'exclusive' when 2 then 'shared' else 'permits ' || other.total end;
        perform @SCHEMA@.save(k);
        return;
    end if;
    fits := settled.taken - coalesce(mine.weight, 0) + @SCHEMA@.weight(enter.mode, enter.take)
        <= @SCHEMA@.whole(enter.mode, enter.total);
    if mine.owner is null and settled.queued then
        update @SCHEMA@.places p set deadline = clock + @SCHEMA@.short(enter.term), value = enter.val,
            client = enter.client
            where p.key = enter.key and p.owner = enter.owner and p.deadline > clock
            returning p.seq into place;
    end if;

    if fits and (mine.owner is not null or not settled.queued) then
        if k.raw >= 9007199254740990 then
            verdict := 9;
            perform @SCHEMA@.save(k);
            return;
        end if;
        k.raw := @SCHEMA@.next(k.raw, clock);
        raw := k.raw;
        -- A claim by the holder gets a new value and a new number, never a new term.
        verdict := case when mine.owner is null then 1 else 2 end;
        lasts := coalesce(mine.until, clock + term);
        left_us := lasts - clock;
        if mine.mode <> 1 then
            delete from @SCHEMA@.holds h where h.key = enter.key and h.owner = enter.owner;
        end if;
        if enter.mode = 1 then
            k.owner := enter.owner;
            k.until := lasts;
            k.host := enter.host;
            k.since := clock / 1000;
            k.value := enter.val;
        else
            k.owner := null;
            k.until := clock;
            k.crowd := true;
            insert into @SCHEMA@.holds values (enter.key, enter.owner, enter.mode, enter.take, enter.total, raw,
                lasts, enter.host, clock / 1000, enter.val);
        end if;
        if verdict = 2 then
            -- A holder that now takes less may admit others.
            settled := @SCHEMA@.settle(k, clock);
            k := settled.k;
        end if;
        perform @SCHEMA@.save(k);
        return;
    end if;

    verdict := 3;
    if place is null and mine.owner is null and joins then
        select coalesce(max(p.seq), 0) + 1, coalesce(max(p.seq) - min(p.seq), -1) + 1 into place, waiting
            from @SCHEMA@.places p where p.key = enter.key;
        if waiting >= 1024 then
            delete from @SCHEMA@.places p where p.key = enter.key and p.deadline <= clock;
            select count(*) into waiting from @SCHEMA@.places p where p.key = enter.key;
            if waiting >= 1024 then
                verdict := 8;
                perform @SCHEMA@.save(k);
                return;
            end if;
        end if;
        -- An expired queue entry of this owner would conflict with the new one.
        if waiting > 0 then
            delete from @SCHEMA@.places p where p.key = enter.key and p.owner = enter.owner;
        end if;
        insert into @SCHEMA@.places values (enter.key, place, enter.owner, enter.mode, enter.take, enter.total,
            enter.client, enter.term, clock + @SCHEMA@.short(enter.term), enter.host, enter.val);
        k.crowd := true;
    end if;
    if place is not null then
        ahead := @SCHEMA@.before(enter.key, place, clock);
    end if;
    perform @SCHEMA@.save(k);
    select w.left_us, w.holder into left_us, holder from @SCHEMA@.way(k, clock) w;
end
$$;

-- Releases a hold or a queue entry of a key that has a crowd. Returns whether there was one that had not expired.
create or replace function @SCHEMA@.leave(key text, owner bytea, clock bigint) returns boolean
language plpgsql as $$
#variable_conflict use_column
declare
    k @SCHEMA@.keys;
    settled record;
    good bigint;
begin
    select * into k from @SCHEMA@.keys t where t.key = leave.key;
    if k.owner = leave.owner then
        good := k.until;
        k.owner := null;
        k.until := clock;
    else
        delete from @SCHEMA@.holds h where h.key = leave.key and h.owner = leave.owner returning h.until into good;
        if good is null then
            delete from @SCHEMA@.places p where p.key = leave.key and p.owner = leave.owner
                returning p.deadline into good;
        elsif k.owner is null then
            k.until := clock;
        end if;
    end if;
    settled := @SCHEMA@.settle(k, clock);
    perform @SCHEMA@.save(settled.k);
    return coalesce(good > clock, false);
end
$$;

-- Renews a hold or a queue entry of a key that has a crowd.
create or replace function @SCHEMA@.refresh(client text, key text, owner bytea, term bigint, clock bigint,
    out verdict smallint, out left_us bigint, out ahead int, out ends_us bigint, out holder text)
language plpgsql as $$
#variable_conflict use_column
declare
    k @SCHEMA@.keys;
    settled record;
    lasts bigint;
    place bigint;
begin
    select * into k from @SCHEMA@.keys t where t.key = refresh.key;
    if k.owner = refresh.owner and k.until > clock then
        -- The refresh of another queue entry of this key, in the same call, has just handed it over.
        lasts := greatest(k.until, clock + term);
        update @SCHEMA@.keys t set until = lasts where t.key = refresh.key;
    else
        update @SCHEMA@.holds h set until = greatest(h.until, clock + term)
            where h.key = refresh.key and h.owner = refresh.owner and h.until > clock returning h.until into lasts;
    end if;
    if lasts is not null then
        verdict := 1;
        left_us := lasts - clock;
        return;
    end if;
    update @SCHEMA@.places p set deadline = clock + @SCHEMA@.short(refresh.term), client = refresh.client
        where p.key = refresh.key and p.owner = refresh.owner and p.deadline > clock
        returning p.seq into place;
    if place is null then
        verdict := 3;
        return;
    end if;
    settled := @SCHEMA@.settle(k, clock);
    if settled.k = k then
        -- As a rule nothing has changed.
        null;
    else
        k := settled.k;
        if k.owner = refresh.owner then
            k.until := greatest(k.until, clock + term);
            lasts := k.until;
        else
            update @SCHEMA@.holds h set until = greatest(h.until, clock + term)
                where h.key = refresh.key and h.owner = refresh.owner returning h.until into lasts;
        end if;
        perform @SCHEMA@.save(k);
    end if;
    if lasts is not null then
        verdict := 1;
        left_us := lasts - clock;
        return;
    end if;
    verdict := 2;
    ahead := @SCHEMA@.before(refresh.key, place, clock);
    select w.left_us, w.holder into ends_us, holder from @SCHEMA@.way(k, clock) w;
end
$$;
