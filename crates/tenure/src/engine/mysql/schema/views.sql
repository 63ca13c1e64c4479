-- Stores a record beside a name, if the owner holds it. Returns whether it did.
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
-- Reads a name and changes nothing. Kinds: 1 a holder, 2 a waiter, 3 the note and its age.
create procedure tenure_look(in p_name varbinary(1280))
begin
    declare v_now bigint default timestampdiff(microsecond, timestamp'1970-01-01 00:00:00', utc_timestamp(6));
    -- A demoted primary can lack the latest run record.
    call tenure_check_writable();
    select v.kind, v.owner, v.mode, v.take, v.total, v.left_us, v.raw, v.host, v.since_ms, v.value from (
        select 1 as kind, owner, cast(mode as signed) as mode, take, total, until_us - v_now as left_us, raw, host,
            since_ms, value, raw as seq
        from tenure_holds where name = p_name and until_us > v_now
        union all
        select 1, owner, 1, 0, 0, until_us - v_now, raw, host, since_ms, value, raw
        from tenure_keys where name = p_name and owner is not null and until_us > v_now
        union all
        select 2, owner, mode, take, total, deadline_us - v_now, 0, host, 0, value, seq
        from tenure_places where name = p_name and deadline_us > v_now
        union all
        select 3, '', 0, 0, 0, greatest(v_now - stored_us, 0), 0, '', 0, record, 0
        from tenure_notes where name = p_name
    ) v order by v.kind, v.seq;
end
//
-- Names that are held and start with a text, after one of them, in order.
create procedure tenure_list(in p_starts varbinary(1280), in p_after varbinary(1280), in p_most int)
begin
    declare v_now bigint default timestampdiff(microsecond, timestamp'1970-01-01 00:00:00', utc_timestamp(6));
    call tenure_check_writable();
    -- With sql_mode = EMPTY_STRING_IS_NULL, the caller's empty strings arrive as null.
    set p_starts = coalesce(p_starts, ''), p_after = coalesce(p_after, '');
    (select name from tenure_keys
        where name >= p_starts and name > p_after and left(name, length(p_starts)) = p_starts
            and owner is not null and until_us > v_now
        order by name limit p_most)
    union
    (select distinct name from tenure_holds
        where name >= p_starts and name > p_after and left(name, length(p_starts)) = p_starts and until_us > v_now
        order by name limit p_most)
    order by name limit p_most;
end
//
