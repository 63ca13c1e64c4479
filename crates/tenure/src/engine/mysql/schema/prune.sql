-- Deletes unused keys and expired run records.
--
-- Inputs: p_idle is how long a key must have had no holder and no waiter, in microseconds. p_most is the
-- maximum number of deletions.
-- Reply: the number of deletions.
--
-- Invariants:
-- * The token floor rises in the same transaction, so a key that returns gets a greater token than it had.
-- * The search locks nothing, and only idle rows are locked, because a renewal fails while its row is locked.

-- Deletes idle keys that follow p_after. Sets p_after to the last key that it has examined, or to null if
-- there was none.
create procedure tenure_prune_chunk(in p_idle bigint, in p_most int, inout p_after varbinary(1280),
    out p_pruned bigint)
begin
    declare v_cutoff bigint
        default timestampdiff(microsecond, timestamp'1970-01-01 00:00:00', utc_timestamp(6))
            - greatest(p_idle, 0);
    declare v_start varbinary(1280) default p_after;
    declare v_done int default 0;
    declare v_max_token bigint default 0;
    declare v_token, v_used, v_entries, v_floors bigint;
    declare v_name varbinary(1280);
    -- Unlike `not exists`, a count never becomes a join, which could make every chunk read and sort the whole table.
    declare candidates cursor for select key_row.name from tenure_keys key_row
        where key_row.name > v_start and key_row.used_us <= v_cutoff
            and (key_row.owner is null or key_row.until_us <= v_cutoff)
            and (select count(*) from tenure_holds holder
            where holder.name = key_row.name and holder.until_us > v_cutoff) = 0
            and (select count(*) from tenure_places entry
            where entry.name = key_row.name and entry.deadline_us > v_cutoff) = 0
        order by key_row.name limit p_most;
    declare continue handler for not found set v_done = 1;
    set p_pruned = 0, p_after = null;
    open candidates;
    each_key: loop
        fetch candidates into v_name;
        if v_done then
            leave each_key;
        end if;
        set p_after = v_name;
        -- Check again with the row locked, because the key may have been acquired since the search.
        select max(raw), max(greatest(used_us, if(owner is null, 0, until_us))) into v_token, v_used
            from tenure_keys where name = v_name for update skip locked;
        if v_used <= v_cutoff then
            select (select count(*) from tenure_holds where name = v_name and until_us > v_cutoff)
                + (select count(*) from tenure_places where name = v_name and deadline_us > v_cutoff)
                into v_entries;
            if v_entries = 0 then
                delete from tenure_holds where name = v_name;
                delete from tenure_places where name = v_name;
                delete from tenure_keys where name = v_name;
                set p_pruned = p_pruned + 1, v_max_token = greatest(v_max_token, v_token);
            end if;
        end if;
    end loop;
    close candidates;
    -- A transaction that inserts a key keeps a shared lock on the floor that it has read, so no deletion can
    -- commit between that read and the insert. New keys wait from here until the commit, so this comes last.
    if p_pruned > 0 then
        -- A subquery in the condition would take a shared lock, and two prunes would deadlock on the update.
        select count(*) into v_floors from tenure_meta;
        if v_floors = 0 then
            signal sqlstate '42S02' set mysql_errno = 1146, message_text = 'the table tenure_meta is empty';
        end if;
        update tenure_meta set floor_raw = greatest(floor_raw, v_max_token) where one = 1;
    end if;
end
//
-- Like tenure_prune_chunk, for the run records that have expired and whose key has no holder.
create procedure tenure_prune_notes_chunk(in p_most int, inout p_after varbinary(1280), out p_pruned bigint)
begin
    declare v_now bigint default timestampdiff(microsecond, timestamp'1970-01-01 00:00:00', utc_timestamp(6));
    declare v_start varbinary(1280) default p_after;
    declare v_done int default 0;
    declare v_stored bigint;
    declare v_name varbinary(1280);
    -- The expiry is in milliseconds, at the end of the fourth word of a record.
    declare expired cursor for select run.name, run.stored_us from (
            select name, stored_us,
                convert(substring_index(substring_index(record, ' ', 4), ' ', -1) using latin1) as word
            from tenure_notes where name > v_start and left(record, 5) = 'run1 '
        ) run
        where if(run.word regexp ';keep=[0-9]{1,13}$',
                run.stored_us + 1000 * cast(substring_index(run.word, '=', -1) as signed) <= v_now, false)
            and (select count(*) from tenure_keys key_row
            where key_row.name = run.name and key_row.owner is not null and key_row.until_us > v_now) = 0
            and (select count(*) from tenure_holds holder
            where holder.name = run.name and holder.until_us > v_now) = 0
        order by run.name limit p_most;
    declare continue handler for not found set v_done = 1;
    set p_pruned = 0, p_after = null;
    open expired;
    each_record: loop
        fetch expired into v_name, v_stored;
        if v_done then
            leave each_record;
        end if;
        -- A record that was replaced in the meantime has another time.
        delete from tenure_notes where name = v_name and stored_us = v_stored;
        set p_pruned = p_pruned + row_count(), p_after = v_name;
    end loop;
    close expired;
end
//
-- Removes at most p_most idle keys, and returns how many. It commits after each chunk, so that no row stays locked for
-- long. As in tenure_fly, the commit has the privileges of the caller. Released clients keep the server's
-- completion_type.
create procedure tenure_prune(in p_idle bigint, in p_most int)
sql security invoker
begin
    declare v_chunk_rows int default 100;
    declare v_pruned, v_total bigint default 0;
    declare v_after varbinary(1280) default '';
    declare exit handler for sqlexception
    begin
        rollback;
        resignal;
    end;
    repeat
        set transaction isolation level read committed;
        start transaction;
        call tenure_prune_chunk(p_idle, least(v_chunk_rows, p_most - v_total), v_after, v_pruned);
        call tenure_check_writable();
        commit and no chain no release;
        set v_total = v_total + v_pruned;
    until v_after is null or v_total >= p_most end repeat;
    select v_total as pruned;
end
//
-- Like tenure_prune, for expired run records.
create procedure tenure_prune_notes(in p_most int)
sql security invoker
begin
    declare v_chunk_rows int default 100;
    declare v_pruned, v_total bigint default 0;
    declare v_after varbinary(1280) default '';
    declare exit handler for sqlexception
    begin
        rollback;
        resignal;
    end;
    repeat
        set transaction isolation level read committed;
        start transaction;
        call tenure_prune_notes_chunk(least(v_chunk_rows, p_most - v_total), v_after, v_pruned);
        call tenure_check_writable();
        commit and no chain no release;
        set v_total = v_total + v_pruned;
    until v_after is null or v_total >= p_most end repeat;
    select v_total as pruned;
end
//
