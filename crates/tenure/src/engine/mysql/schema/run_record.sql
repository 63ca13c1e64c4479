-- Stores a run record inside the caller's transaction, unless its owner has already stored a later one.
--
-- Inputs: the key, the owner that must hold it, and the record.
-- Reply: p_stored tells whether the owner holds the key.
-- Invariant: the key's row is locked from the check until the commit, so the next holder reads the record.
create procedure tenure_note_rows(in p_name varbinary(1280), in p_owner varbinary(16), in p_record mediumblob,
    out p_stored bigint)
begin
    declare v_found, v_later, v_now bigint;
    -- The number of a write follows this text, and has ten digits.
    declare v_marker varbinary(64) default concat(';owner=', lower(hex(p_owner)), ';write=');
    select count(*) into v_found from tenure_keys where name = p_name for update;
    set v_now = timestampdiff(microsecond, timestamp'1970-01-01 00:00:00', utc_timestamp(6));
    select (select count(*) from tenure_keys where name = p_name and owner = p_owner and until_us > v_now)
        + (select count(*) from tenure_holds where name = p_name and owner = p_owner and until_us > v_now)
        into v_found;
    select count(*) into v_later from tenure_notes
        where name = p_name and locate(v_marker, record) > 0 and locate(v_marker, p_record) > 0
            and substring(record, locate(v_marker, record) + length(v_marker), 10)
                > substring(p_record, locate(v_marker, p_record) + length(v_marker), 10);
    if v_found and not v_later then
        insert into tenure_notes (name, record, stored_us) values (p_name, p_record, v_now)
            on duplicate key update record = p_record, stored_us = v_now;
        -- An insert counts once, and an update twice.
        if row_count() = 1 then
            call tenure_require_key('tenure_notes');
        end if;
    end if;
    set p_stored = v_found;
end
//
