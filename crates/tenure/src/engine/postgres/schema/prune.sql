-- Deletes unused keys.
--
-- Inputs: `idle` is how long a key must have had no holder and no waiter, and `most` the maximum number of
-- keys.
-- Reply: the number of deleted keys.
--
-- Invariants:
-- * The token floor rises in the same transaction, so a key that returns gets a greater token than it had.
-- * Only idle rows are locked, so no renewal is delayed.
--
-- The settings keep the statements that run under locks on the indexes.
create or replace function @SCHEMA@.prune(idle interval, most int) returns bigint
language plpgsql
set enable_seqscan = off
set jit = off
as $$
#variable_conflict use_column
declare
    now bigint;
    cutoff bigint;
    idle_keys text[];
    max_token bigint;
begin
    perform set_config('lock_timeout', '10s', true);
    now := @SCHEMA@.clock();
    cutoff := now - greatest((extract(epoch from idle) * 1000000)::bigint, 0);
    -- The search may read the whole table, so it locks nothing.
    select array_agg(candidate.key) into idle_keys from (
        select key_row.key from @SCHEMA@.keys key_row
        where (key_row.owner is null or key_row.until <= now) and key_row.until <= cutoff
            and not exists (select from @SCHEMA@.holds hold
            where hold.key = key_row.key and hold.until > cutoff)
            and not exists (select from @SCHEMA@.places entry
            where entry.key = key_row.key and entry.deadline > cutoff)
        order by key_row.key limit most
    ) candidate;
    idle_keys := array(select key_row.key from @SCHEMA@.keys key_row
        where key_row.key = any(idle_keys) and key_row.until <= cutoff for update skip locked);
    -- Check again with the rows locked, because a key may have been acquired since the search.
    select array_agg(key_row.key), max(key_row.raw) into idle_keys, max_token from @SCHEMA@.keys key_row
        where key_row.key = any(idle_keys) and (key_row.owner is null or key_row.until <= now)
            and key_row.until <= cutoff
            and not exists (select from @SCHEMA@.holds hold
            where hold.key = key_row.key and hold.until > cutoff)
            and not exists (select from @SCHEMA@.places entry
            where entry.key = key_row.key and entry.deadline > cutoff);
    if idle_keys is null then
        return 0;
    end if;
    delete from @SCHEMA@.holds hold where hold.key = any(idle_keys);
    delete from @SCHEMA@.places entry where entry.key = any(idle_keys);
    -- No key is inserted from here until the commit, and later keys start from the new floor.
    perform pg_advisory_xact_lock(@NEW_KEYS_LOCK@);
    update @SCHEMA@.meta meta set floor = greatest(meta.floor, max_token);
    if not found then
        raise undefined_table using message = 'the table meta is empty';
    end if;
    delete from @SCHEMA@.keys key_row where key_row.key = any(idle_keys);
    return cardinality(idle_keys);
end
$$;
