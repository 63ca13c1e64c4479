-- A restore loads the rows first and creates the keys last. A row that is inserted in between can keep a key from ever
-- being created, so each insert either names its key in `on conflict`, or is followed by `tenure_probe_key`.

-- Fails, with the code of a missing table, unless the catalog has a unique key on these columns of a table.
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

-- Fails like `tenure_require_key`, but needs no privilege on the catalogs, which an administrator may have revoked.
--
-- It inserts a row of the caller again. The server plans `on conflict` only with a valid and complete unique index on
-- exactly those columns, and rejects a deferrable one when it meets a row. The columns are named, because an
-- operator may have added a generated one.
--
-- Invariants:
-- * The caller has locked the row of `p_key`, so the copy always conflicts, and the probe neither writes nor waits.
-- * Callers probe after their write. Its table lock keeps the answer true until the commit.
create or replace function @SCHEMA@.tenure_probe_key(p_table text, p_columns name[], p_key text, p_owner bytea)
returns void language plpgsql as $$
begin
    begin
        case p_table
        when 'keys' then
            insert into @SCHEMA@.keys (key, raw) select key, raw from @SCHEMA@.keys where key = p_key
                on conflict (key) do nothing;
        when 'holds' then
            insert into @SCHEMA@.holds (key, owner, mode, take, total, raw, until, host, since, value)
                select key, owner, mode, take, total, raw, until, host, since, value from @SCHEMA@.holds
                where key = p_key and owner = p_owner
                on conflict (key, owner) do nothing;
        when 'places' then
            insert into @SCHEMA@.places (key, seq, owner, mode, take, total, client, term, deadline, host, value)
                select key, seq, owner, mode, take, total, client, term, deadline, host, value from @SCHEMA@.places
                where ctid = @SCHEMA@.entry_of(p_key, p_owner) and key = p_key
                on conflict (key, seq) do nothing;
        end case;
        -- This undoes what a trigger has written, such as a copy that it has redirected to a child table.
        raise no_data_found;
    exception when no_data_found or unique_violation then
        -- The upsert was planned, so the key exists.
        null;
    when object_not_in_prerequisite_state or feature_not_supported then
        -- The table has a deferrable key or a rule. Only the catalog tells whether it has an immediate key.
        begin
            perform @SCHEMA@.tenure_require_key(('@SCHEMA@.' || p_table)::regclass, p_columns);
        exception when insufficient_privilege then
            raise invalid_column_reference;
        end;
    end;
exception when invalid_column_reference then
    raise undefined_table using
        message = format('the unique key of %s (%s) is missing', p_table, array_to_string(p_columns, ', '));
end
$$;

-- A failure undoes the whole script, including a row in `meta` that a running restore would duplicate.
do $$
begin
    @REQUIRE_ALL_KEYS@
exception when insufficient_privilege then
    -- Without the catalogs, only the key of the script's own row is proven.
    insert into @SCHEMA@.meta (version) select version from @SCHEMA@.meta on conflict (one) do nothing;
end
$$;
