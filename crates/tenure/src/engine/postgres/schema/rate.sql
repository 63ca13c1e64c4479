-- The state of each rate limit. These names have a prefix, because they were added to schemas that an application may
-- share. Times are microseconds, and the carry is in nanoseconds.
create table if not exists @SCHEMA@.tenure_rates (
    name text collate "C" primary key,
    at_us bigint not null default 0,
    used bigint not null default 0,
    carry_ns bigint not null default 0,
    empty_us bigint not null default 0
) with (fillfactor = 70);

-- Decides the takes of one rate limit, as `engine_common/rate.rs` does.
--
-- Inputs: the name, whether to reset it first, and four numbers for each take: the interval in nanoseconds, the
-- burst, the cost, and the longest delay in microseconds.
-- Reply: a row for each take, in order. The delay is negated for a denial.
--
-- Invariants:
-- * The clock is read after the row has been locked, because an earlier time would deny units that are free.
-- * The transaction touches no lock, so it need not wait for a flush.
create or replace function @SCHEMA@.tenure_rate_limit(p_name text, p_reset boolean, p_takes bigint[])
returns table (delay_us bigint, remaining bigint)
language plpgsql as $$
declare
    state record;
    has_granted boolean := false;
    now bigint;
    interval_ns bigint;
    burst bigint;
    cost bigint;
    earned bigint;
    missing bigint;
    due bigint;
    is_granted boolean;
    moment bigint;
    in_use bigint;
begin
    perform set_config('synchronous_commit', 'off', true), set_config('lock_timeout', '500ms', true);
    if p_reset then
        delete from @SCHEMA@.tenure_rates where name = p_name;
    end if;
    if cardinality(p_takes) = 0 then
        return;
    end if;
    -- A prune or a reset may delete the row that a concurrent call has just inserted.
    loop
        select at_us, used, carry_ns, empty_us into state from @SCHEMA@.tenure_rates where name = p_name for update;
        exit when found;
        insert into @SCHEMA@.tenure_rates (name) values (p_name) on conflict (name) do nothing;
    end loop;
    now := @SCHEMA@.clock();

    for take in 1 .. cardinality(p_takes) by 4 loop
        interval_ns := p_takes[take];
        burst := p_takes[take + 1];
        cost := p_takes[take + 2];
        earned := least(state.carry_ns, interval_ns - 1);
        missing := least(state.used + cost - burst, (state.empty_us - state.at_us) * 1000 / interval_ns + 2);
        due := case when missing > 0
            then least(state.empty_us, state.at_us + (missing * interval_ns - earned + 999) / 1000)
            else state.at_us end;
        is_granted := due - now <= p_takes[take + 3];
        moment := case when is_granted then greatest(now, due) else now end;

        in_use := 0;
        if moment < state.at_us then
            in_use := burst;
        elsif moment < state.empty_us then
            earned := (moment - state.at_us) * 1000 + earned;
            in_use := greatest(0, state.used - earned / interval_ns);
        end if;

        if is_granted then
            state.at_us := moment;
            state.used := in_use + cost;
            state.carry_ns := case when in_use > 0 then earned % interval_ns else 0 end;
            state.empty_us := moment + (state.used * interval_ns - state.carry_ns + 999) / 1000;
            has_granted := true;
            delay_us := moment - now;
            remaining := burst - state.used;
        else
            delay_us := now - due;
            remaining := greatest(0, burst - in_use);
        end if;
        return next;
    end loop;

    if has_granted then
        update @SCHEMA@.tenure_rates
            set at_us = state.at_us, used = state.used, carry_ns = state.carry_ns, empty_us = state.empty_us
            where name = p_name;
    end if;
end
$$;

-- Decides the takes of several rate limits, and skips those whose rows another transaction has locked.
--
-- Inputs: for each limit its name, whether to reset it, and the number of its takes. Then the takes of all limits.
-- Reply, for each limit: a row with 1 and then the reply of tenure_rate_limit, or a row with 0 if it was skipped.
-- Invariant: only inserts wait, and the names are sorted, so two batches cannot deadlock.
create or replace function @SCHEMA@.tenure_rate_batch(p_names text[], p_resets boolean[], p_counts integer[],
    p_takes bigint[])
returns table (delay_us bigint, remaining bigint)
language plpgsql set enable_seqscan = off set plan_cache_mode = force_generic_plan as $$
declare
    missing text[];
    new_name text;
    locked text[];
    first_number integer := 1;
begin
    perform set_config('synchronous_commit', 'off', true), set_config('lock_timeout', '500ms', true);
    lock table @SCHEMA@.tenure_rates in row exclusive mode;
    missing := array(
        select wanted from unnest(p_names) wanted
        where (select true from @SCHEMA@.tenure_rates where name = wanted) is null);
    -- An insert cannot skip the uncommitted row of another transaction, but it can time out. A subtransaction for each
    -- name is the last resort, because many of them slow down the whole server.
    if cardinality(missing) > 0 then
        begin
            perform set_config('lock_timeout', '20ms', true);
            insert into @SCHEMA@.tenure_rates (name) select unnest(missing) on conflict (name) do nothing;
        exception when lock_not_available then
            perform set_config('lock_timeout', '1ms', true);
            foreach new_name in array missing loop
                begin
                    insert into @SCHEMA@.tenure_rates (name) values (new_name) on conflict (name) do nothing;
                exception when lock_not_available then
                    null;
                end;
            end loop;
        end;
    end if;
    locked := array(select name from @SCHEMA@.tenure_rates where name = any(p_names) for update skip locked);

    for request in 1 .. cardinality(p_names) loop
        delay_us := (p_names[request] = any(locked))::integer;
        return next;
        if delay_us = 1 then
            return query select * from @SCHEMA@.tenure_rate_limit(p_names[request], p_resets[request],
                p_takes[first_number : first_number + 4 * p_counts[request] - 1]);
        end if;
        first_number := first_number + 4 * p_counts[request];
    end loop;
end
$$;
