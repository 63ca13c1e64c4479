-- Reads keys. These procedures lock and change nothing, and ignore whatever has expired.

-- Returns the state of a key, as rows of the kinds HOLDER, WAITER and RUN_RECORD. Waiters are in queue order.
-- For the run record, left_us is its age.
create procedure tenure_inspect(in p_name varbinary(1280), in p_with_waiters int)
begin
    declare v_now bigint default timestampdiff(microsecond, timestamp'1970-01-01 00:00:00', utc_timestamp(6));
    -- A demoted primary can lack the latest run record.
    call tenure_check_writable();
    select item.kind, item.owner, item.mode, item.take, item.total, item.left_us, item.raw, item.host,
        item.since_ms, item.value from (
        select @HOLDER@ as kind, owner, cast(mode as signed) as mode, take, total,
            until_us - v_now as left_us, raw, host,
            since_ms, value, raw as seq
        from tenure_holds where name = p_name and until_us > v_now
        union all
        select @HOLDER@, owner, @EXCLUSIVE@, 0, 0, until_us - v_now, raw, host, since_ms, value, raw
        from tenure_keys where name = p_name and owner is not null and until_us > v_now
        union all
        select @WAITER@, owner, mode, take, total, deadline_us - v_now, 0, host, 0, value, seq
        from tenure_places where p_with_waiters and name = p_name and deadline_us > v_now
        union all
        select @RUN_RECORD@, '', 0, 0, 0, greatest(v_now - stored_us, 0), 0, '', 0, record, 0
        from tenure_notes where name = p_name
    ) item order by item.kind, item.seq;
end
//
-- Like tenure_inspect with the waiters. Every revision has this procedure.
create procedure tenure_look(in p_name varbinary(1280))
begin
    call tenure_inspect(p_name, true);
end
//
-- Returns up to p_most held keys that begin with p_starts and follow p_after, in order.
create procedure tenure_list(in p_starts varbinary(1280), in p_after varbinary(1280), in p_most int)
begin
    declare v_now bigint default timestampdiff(microsecond, timestamp'1970-01-01 00:00:00', utc_timestamp(6));
    call tenure_check_writable();
    -- With sql_mode = EMPTY_STRING_IS_NULL, the caller's empty strings arrive as null.
    set p_starts = coalesce(p_starts, ''), p_after = coalesce(p_after, '');
    -- No character of UTF-8 contains the byte FF.
    (select name from tenure_keys
        where name >= p_starts and name > p_after and name < concat(p_starts, x'FF')
            and owner is not null and until_us > v_now
        order by name limit p_most)
    union
    (select distinct name from tenure_holds
        where name >= p_starts and name > p_after and name < concat(p_starts, x'FF')
            and until_us > v_now
        order by name limit p_most)
    order by name limit p_most;
end
//
-- Like tenure_list, for run records and their ages.
create procedure tenure_record_page(in p_starts varbinary(1280), in p_after varbinary(1280), in p_most int)
begin
    declare v_now bigint default timestampdiff(microsecond, timestamp'1970-01-01 00:00:00', utc_timestamp(6));
    call tenure_check_writable();
    set p_starts = coalesce(p_starts, ''), p_after = coalesce(p_after, '');
    select name, record, greatest(v_now - stored_us, 0) as age_us from tenure_notes
        where name >= p_starts and name > p_after and name < concat(p_starts, x'FF')
        order by name limit p_most;
end
//
