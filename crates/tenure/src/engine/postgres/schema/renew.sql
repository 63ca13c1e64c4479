-- Renews holds and refreshes queue entries, in any order. Verdicts: 1 holds, 2 waits, 3 lost, 6 another transaction has the row
-- even after a few more tries: nothing was done, retry. The function waits for no row, so that one that is stuck costs no other
-- lease.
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
    now bigint;
    -- The indexes of the requests that are still to do, and their arguments.
    todo int4[] := array(select generate_series(1, cardinality(keys)));
    names text[] := keys;
    whose bytea[] := owners;
    spans int8[] := terms;
    seen int4[];
    verdicts int2[];
    lefts int8[];
    slow int4[];
    to_write int;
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
    for tries in 1..8 loop
        now := @SCHEMA@.clock();
        with l as materialized (
            select q.at, q.owner, q.key, q.term, k.until, k.crowd,
                coalesce(k.held = q.owner and k.until > now, false) as holds
            from unnest(todo, names, whose, spans) q(at, key, owner, term) cross join lateral (
                select k.crowd, k.owner as held, k.until
                from @SCHEMA@.keys k where k.key = q.key for update skip locked
            ) k
        ), u as (
            update @SCHEMA@.keys k set until = greatest(k.until, now + l.term)
            from l where k.key = l.key and l.holds
            returning 1
        )
        select array_agg(l.at), array_agg(l.at order by l.key) filter (where l.crowd and not l.holds),
            array_agg(case when l.holds then 1 when not l.crowd then 3 end::int2),
            array_agg(case when l.holds then greatest(l.until - now, l.term) end),
            count(*) filter (where l.holds), (select count(*) from u)
        into seen, slow, verdicts, lefts, to_write, written
        from l;
        if to_write <> written then
            raise exception 'a row changed while it was locked' using errcode = '40001';
        end if;
        return query select d.at, d.verdict, d.left_us, null::int4, null::int8, null::text
            from unnest(seen, verdicts, lefts) d(at, verdict, left_us) where d.verdict is not null;
        foreach i in array coalesce(slow, '{}') loop
            at := i;
            select r.verdict, r.left_us, r.ahead, r.ends_us, r.holder into verdict, left_us, ahead, ends_us, holder
                from @SCHEMA@.refresh(client, keys[i], owners[i], terms[i], @SCHEMA@.clock()) r;
            return next;
        end loop;
        if coalesce(cardinality(seen), 0) = cardinality(todo) then
            return;
        end if;
        -- Gone, or locked by another transaction, which as a rule commits at once.
        todo := array(select unnest(todo) except select unnest(seen) order by 1);
        left_us := null; ahead := null; ends_us := null; holder := null;
        foreach i in array todo loop
            if not exists (select from @SCHEMA@.keys k where k.key = keys[i]) then
                at := i;
                verdict := 3;
                return next;
                todo := array_remove(todo, i);
            end if;
        end loop;
        exit when todo = '{}';
        if tries = 8 then
            return query select t, 6::int2, null::int8, null::int4, null::int8, null::text from unnest(todo) t;
        else
            names := array(select keys[t] from unnest(todo) t);
            whose := array(select owners[t] from unnest(todo) t);
            spans := array(select terms[t] from unnest(todo) t);
            perform pg_sleep(0.001 * tries);
        end if;
    end loop;
end
$$;
