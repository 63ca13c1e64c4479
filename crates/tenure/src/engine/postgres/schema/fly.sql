-- A batch: requests for different keys, sorted by key. Kinds: 1 claim, 2 release. Modes: 1 exclusive, 2 shared,
-- 3 permits. Verdicts: 1 granted, 2 held already, 3 busy, 4 released, 5 was lost, 6 another transaction has the row,
-- 7 another mode is in use, 8 the queue is full, 9 the numbers are used up.
--
-- A batch waits for no row that another transaction has locked. It can wait, briefly, for a name that another batch is inserting:
-- both insert theirs in one statement, in order, so that they cannot deadlock. The settings keep the plan on the indexes, however
-- few rows there were when it was made.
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
    asked int := coalesce(cardinality(keys), 0);
    now bigint;
    stamp bigint;
    ats int4[];
    verdicts int2[];
    raws int8[];
    lefts int8[];
    holders text[];
    slow int4[];
    fresh int4[];
    others int4[];
    found_rows int;
    to_write int;
    written int;
    low bigint;
    i int;
begin
    if current_setting('transaction_isolation') <> 'read committed' then
        raise exception 'Tenure needs the isolation level read committed, not %',
            current_setting('transaction_isolation') using errcode = '0A000',
            hint = 'set default_transaction_isolation of this user or database to ''read committed''';
    end if;
    -- An application's role or URL may have turned this off. The crash of any server process could then lose a grant.
    if current_setting('synchronous_commit') = 'off' then
        perform set_config('synchronous_commit', 'on', true);
    end if;
    if alone then
        perform set_config('lock_timeout', '1500ms', true);
        perform from @SCHEMA@.keys k where k.key = keys[1] for update;
    end if;
    now := @SCHEMA@.clock();
    -- A clock beyond what a number can hold is wrong, and counts for nothing.
    stamp := case when now < 4503599627370496 then now else 0 end;

    with q as (
        select * from unnest(kinds, keys, owners, modes, terms, vals, joins)
            with ordinality as q(kind, key, owner, mode, term, val, joins, at)
    ), l as materialized (
        select q.*, k.raw, k.held, k.until, k.holder, case
            when q.kind = 1 and q.mode = 1 and k.held = q.owner and k.until > now and k.raw < 9007199254740990 then 2
            when k.crowd then null
            when q.kind = 2 then case when k.held = q.owner and k.until > now then 4 else 5 end
            when k.raw >= 9007199254740990 then 9
            when q.mode = 1 then case
                when k.held is null or k.until <= now then 1
                when not q.joins then 3 end
            when k.until > now and k.held <> q.owner then case
                when q.mode = 3 then 7
                when not q.joins then 3 end
            end::int2 as verdict
        from q cross join lateral (
            select k.raw, k.crowd, k.owner as held, k.until, k.host as holder
            from @SCHEMA@.keys k where k.key = q.key for update skip locked
        ) k
    ), u as (
        update @SCHEMA@.keys k set
            raw = case l.kind when 1 then greatest(l.raw + 1, stamp) else l.raw end,
            owner = case l.kind when 1 then l.owner end,
            until = case l.verdict when 1 then now + l.term when 2 then l.until else now end,
            host = case l.kind when 1 then fly.host end,
            since = case l.verdict when 1 then now / 1000 when 2 then k.since end,
            value = case l.kind when 1 then l.val end
        from l
        where k.key = l.key and (l.verdict in (1, 2, 4) or (l.verdict = 5 and l.held = l.owner))
        returning 1
    )
    select array_agg(l.at) filter (where l.verdict is not null),
        array_agg(l.verdict) filter (where l.verdict is not null),
        array_agg(case when l.verdict in (1, 2) then greatest(l.raw + 1, stamp) end)
            filter (where l.verdict is not null),
        array_agg(case l.verdict when 1 then l.term when 2 then l.until - now when 3 then l.until - now end)
            filter (where l.verdict is not null),
        array_agg(case l.verdict when 3 then l.holder end) filter (where l.verdict is not null),
        array_agg(l.at order by l.at) filter (where l.verdict is null),
        count(*),
        count(*) filter (where l.verdict in (1, 2, 4) or (l.verdict = 5 and l.held = l.owner)),
        (select count(*) from u)
    into ats, verdicts, raws, lefts, holders, slow, found_rows, to_write, written
    from l;
    if to_write <> written then
        raise exception 'a row changed while it was locked' using errcode = '40001';
    end if;
    return query select d.at, d.verdict, d.raw, d.left_us, null::int4, d.holder,
            case d.verdict when 7 then 'exclusive' end
        from unnest(ats, verdicts, raws, lefts, holders) d(at, verdict, raw, left_us, holder);

    if found_rows < asked then
        -- New names. They are inserted under a lock that a prune takes exclusively, and the minimum (`floor`) is read after it:
        -- so no number restarts.
        perform set_config('lock_timeout', case when alone then '1500ms' else '100ms' end, true);
        perform pg_advisory_xact_lock_shared(7310586371929040742);
        select m.floor into low from @SCHEMA@.meta m;
        now := @SCHEMA@.clock();
        stamp := greatest(low + 1, case when now < 4503599627370496 then now end);
        with n as materialized (
            select * from unnest(kinds, keys, owners, modes, terms, vals)
                with ordinality as q(kind, key, owner, mode, term, val, at)
            where q.kind = 1 and not exists (select from @SCHEMA@.keys k where k.key = q.key)
        ), made as (
            insert into @SCHEMA@.keys (key, raw, owner, until, host, since, value)
            select n.key, case n.mode when 1 then stamp else low end, case n.mode when 1 then n.owner end,
                case n.mode when 1 then now + n.term else now end, case n.mode when 1 then fly.host end,
                case n.mode when 1 then now / 1000 end, case n.mode when 1 then n.val end
            from n order by n.key collate "C"
            on conflict do nothing
            returning 1
        )
        select array_agg(n.at) filter (where n.mode = 1), array_agg(n.term) filter (where n.mode = 1),
            array_agg(n.at order by n.at) filter (where n.mode <> 1), count(*), (select count(*) from made)
        into fresh, lefts, others, to_write, written from n;
        if to_write <> written then
            raise exception 'another transaction made the same name' using errcode = '40001';
        end if;
        return query select f.at, 1::int2, stamp, f.term, null::int4, null::text, null::text
            from unnest(fresh, lefts) f(at, term);
        slow := slow || others;
        found_rows := found_rows + written;
    end if;
    if found_rows < asked then
        -- What is left is locked by another transaction, or is the release of a name that does not exist.
        for i in select generate_series(1, asked) except select unnest(ats || slow || fresh) loop
            at := i;
            verdict := case when exists (select from @SCHEMA@.keys k where k.key = keys[i]) then 6 else 5 end;
            raw := null; left_us := null; ahead := null; holder := null; detail := null;
            return next;
        end loop;
    end if;
    foreach i in array coalesce(slow, '{}') loop
        at := i;
        now := @SCHEMA@.clock();
        if kinds[i] = 1 then
            select e.verdict, e.raw, e.left_us, e.ahead, e.holder, e.detail
                into verdict, raw, left_us, ahead, holder, detail
                from @SCHEMA@.enter(client, fly.host, keys[i], owners[i], modes[i], takes[i], totals[i], terms[i],
                    vals[i], joins[i], now) e;
        else
            verdict := case when @SCHEMA@.leave(keys[i], owners[i], now) then 4 else 5 end;
            raw := null; left_us := null; ahead := null; holder := null; detail := null;
        end if;
        return next;
    end loop;
end
$$;
