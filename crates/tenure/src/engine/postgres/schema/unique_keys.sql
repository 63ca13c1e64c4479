-- Fails, with the code of a missing table, unless these columns of a table have a unique key.
--
-- A restore loads the rows first and creates the keys last. A row that is inserted in between can keep a key from ever
-- being created. `on conflict` with named columns makes the same check, so those statements do not call this.
--
-- Invariant: callers check after their write. Its table lock keeps the answer true until the commit.
create or replace function @SCHEMA@.tenure_require_key(p_table regclass, p_columns name[]) returns void
language plpgsql as $$
begin
    perform from @MATCHING_INDEXES@ and candidate.indimmediate limit 1;
    if not found then
        raise undefined_table using message = format('the unique key of %s (%s) is missing',
            (select relname from pg_class where oid = p_table), array_to_string(p_columns, ', '));
    end if;
end
$$;

-- A failure undoes the whole script, including a row in `meta` that a running restore would duplicate.
do $$
begin
    @REQUIRE_ALL_KEYS@
end
$$;
