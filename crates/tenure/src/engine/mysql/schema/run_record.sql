-- Stores a run record, inside the caller's transaction.
--
-- Inputs: the key, the owner that must hold it, and the record.
-- Reply: p_stored tells whether the owner holds the key, so that the record was stored.
-- Invariant: the key's row is locked from the check until the commit, so the next holder reads the record.
create procedure tenure_note_rows(in p_name varbinary(1280), in p_owner varbinary(16), in p_record mediumblob,
    out p_stored bigint)
begin
    declare v_found, v_now bigint;
    select count(*) into v_found from tenure_keys where name = p_name for update;
    set v_now = timestampdiff(microsecond, timestamp'1970-01-01 00:00:00', utc_timestamp(6));
    select (select count(*) from tenure_keys where name = p_name and owner = p_owner and until_us > v_now)
        + (select count(*) from tenure_holds where name = p_name and owner = p_owner and until_us > v_now)
        into v_found;
    if v_found then
        insert into tenure_notes (name, record, stored_us) values (p_name, p_record, v_now)
            on duplicate key update record = p_record, stored_us = v_now;
    end if;
    set p_stored = v_found;
end
//
