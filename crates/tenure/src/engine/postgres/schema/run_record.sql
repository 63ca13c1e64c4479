-- Stores a run record, unless it is older than the stored one.
--
-- Inputs: the key, the owner that must hold it, and the record.
-- Reply: whether the owner holds the key.
-- Invariant: the key's row is locked from the check until the commit, so the next holder reads the record.
create or replace function @SCHEMA@.note(key text, owner bytea, record bytea) returns boolean
language plpgsql as $$
#variable_conflict use_column
declare
    now bigint;
    -- The number of a write follows this text, and has ten digits.
    marker bytea := decode(';owner=' || encode(note.owner, 'hex') || ';write=', 'escape');
begin
    -- As in `fly`, the commit must be durable.
    if current_setting('synchronous_commit') = 'off' then
        perform set_config('synchronous_commit', 'on', true);
    end if;
    perform set_config('lock_timeout', '1500ms', true);
    perform from @SCHEMA@.keys key_row where key_row.key = note.key for update;
    now := @SCHEMA@.clock();
    if not exists (
        select from @SCHEMA@.keys key_row
            where key_row.key = note.key and key_row.owner = note.owner and key_row.until > now
        union all
        select from @SCHEMA@.holds hold
            where hold.key = note.key and hold.owner = note.owner and hold.until > now
    ) then
        return false;
    end if;
    insert into @SCHEMA@.notes as run values (note.key, note.record, now)
        on conflict (key) do update set record = excluded.record, stored = excluded.stored
            where not (position(marker in excluded.record) > 0 and position(marker in run.record) > 0
                and substring(excluded.record from position(marker in excluded.record) + length(marker) for 10)
                    < substring(run.record from position(marker in run.record) + length(marker) for 10));
    return true;
end
$$;
