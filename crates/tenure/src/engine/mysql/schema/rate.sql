-- The state of each rate limit. Times are microseconds, and the carry is in nanoseconds.
create table if not exists tenure_rates (
    name varbinary(1280) primary key,
    at_us bigint not null default 0,
    used bigint not null default 0,
    carry_ns bigint not null default 0,
    empty_us bigint not null default 0
) engine = innodb row_format = dynamic
//
-- Decides the takes of one rate limit inside the caller's transaction, as `engine_common/rate.rs` does.
--
-- Inputs: the name, whether to reset it first, and four numbers of 16 digits for each take: the interval in
-- nanoseconds, the burst, the cost, and the longest delay in microseconds.
-- Reply: a line for each take, with the delay and the remaining units. The delay is negated for a denial.
-- p_has_inserted is set if the row may be new, and the caller must then check the unique key.
-- Invariant: the clock is read after the row has been locked, because an earlier time would deny units that are free.
create procedure tenure_rate_decide(in p_name varbinary(1280), in p_reset int, in p_takes longblob,
    out p_reply longtext, inout p_has_inserted int)
begin
    declare v_at, v_used, v_carry, v_empty, v_now bigint;
    declare v_interval, v_burst, v_cost, v_earned, v_missing, v_due, v_time, v_in_use bigint;
    declare v_is_granted, v_has_granted int default 0;
    declare v_position int default 1;
    -- Unlike a read that finds nothing, this locks the row in either case.
    insert into tenure_rates (name) values (p_name)
        on duplicate key update at_us = if(p_reset, 0, at_us), used = if(p_reset, 0, used),
            carry_ns = if(p_reset, 0, carry_ns), empty_us = if(p_reset, 0, empty_us);
    -- The row count cannot tell a new row from an unchanged one. Without the unique key, there can be several.
    select min(at_us), min(used), min(carry_ns), min(empty_us) into v_at, v_used, v_carry, v_empty
        from tenure_rates where name = p_name for update;
    set v_now = timestampdiff(microsecond, timestamp'1970-01-01 00:00:00', utc_timestamp(6));
    set p_reply = '', p_has_inserted = p_has_inserted or v_at = 0;

    while v_position < length(p_takes) do
        set v_interval = cast(substring(p_takes, v_position, 16) as signed),
            v_burst = cast(substring(p_takes, v_position + 16, 16) as signed),
            v_cost = cast(substring(p_takes, v_position + 32, 16) as signed);
        set v_earned = least(v_carry, v_interval - 1);
        set v_missing = least(v_used + v_cost - v_burst, (v_empty - v_at) * 1000 div v_interval + 2);
        set v_due = if(v_missing > 0, least(v_empty, v_at + (v_missing * v_interval - v_earned + 999) div 1000), v_at);
        set v_is_granted = v_due - v_now <= cast(substring(p_takes, v_position + 48, 16) as signed);
        set v_time = if(v_is_granted, greatest(v_now, v_due), v_now);

        set v_in_use = 0;
        if v_time < v_at then
            set v_in_use = v_burst;
        elseif v_time < v_empty then
            set v_earned = (v_time - v_at) * 1000 + v_earned;
            set v_in_use = greatest(0, v_used - v_earned div v_interval);
        end if;

        if v_is_granted then
            set v_at = v_time, v_used = v_in_use + v_cost, v_carry = if(v_in_use > 0, v_earned mod v_interval, 0);
            set v_empty = v_at + (v_used * v_interval - v_carry + 999) div 1000, v_has_granted = 1;
            set p_reply = concat(p_reply, v_time - v_now, ',', v_burst - v_used, '\n');
        else
            set p_reply = concat(p_reply, v_now - v_due, ',', greatest(0, v_burst - v_in_use), '\n');
        end if;
        set v_position = v_position + 64;
    end while;

    if v_has_granted then
        update tenure_rates set at_us = v_at, used = v_used, carry_ns = v_carry, empty_us = v_empty
            where name = p_name;
    end if;
end
//
-- Like tenure_rate_decide, including the check of the unique key.
create procedure tenure_rate_limit_rows(in p_name varbinary(1280), in p_reset int, in p_takes longblob,
    out p_reply longtext)
begin
    declare v_has_inserted int default false;
    call tenure_rate_decide(p_name, p_reset, p_takes, p_reply, v_has_inserted);
    if v_has_inserted then
        call tenure_require_key('tenure_rates');
    end if;
end
//
-- As in tenure_fly, the commit has the privileges of the caller.
create procedure tenure_rate_limit(in p_name varbinary(1280), in p_reset int, in p_takes longblob)
sql security invoker
begin
    declare v_reply longtext;
    declare exit handler for sqlexception
    begin
        rollback;
        resignal;
    end;
    set transaction isolation level read committed;
    start transaction;
    call tenure_rate_limit_rows(p_name, p_reset, p_takes, v_reply);
    call tenure_check_writable();
    commit;
    select v_reply as said, cast(@@global.read_only as char) as read_only;
end
//
-- Decides the takes of several rate limits inside the caller's transaction, and skips those whose rows are locked.
--
-- Input, for each limit: one digit that says whether to reset it, the lengths of its name and of its takes in 4 and 10
-- digits, the name, and the takes.
-- Reply, for each limit: a line with 1 and then the reply of tenure_rate_decide, or a line with 0.
-- Invariant: the names are sorted, so two batches that insert the same names cannot deadlock.
create procedure tenure_rate_batch_rows(in p_requests longblob, out p_reply longtext)
begin
    declare v_position int default 1;
    declare v_name_length, v_takes_length, v_found, v_is_skipped int;
    declare v_has_inserted int default false;
    declare v_name varbinary(1280);
    declare v_reply longtext;
    set p_reply = '';
    while v_position < length(p_requests) do
        set v_name_length = cast(substring(p_requests, v_position + 1, 4) as signed),
            v_takes_length = cast(substring(p_requests, v_position + 5, 10) as signed), v_is_skipped = 0;
        set v_name = substring(p_requests, v_position + 15, v_name_length);
        -- Only NOWAIT also detects an uncommitted insert. With this setting, its error could undo the earlier takes.
        if @@global.innodb_rollback_on_timeout then
            select count(*) into v_found from tenure_rates where name = v_name for update skip locked;
            select count(*) > v_found into v_is_skipped from tenure_rates where name = v_name;
        else
            begin
                -- MariaDB allows no NOWAIT in a procedure. Its equivalent has another error.
                declare continue handler for 1205, 3572 set v_is_skipped = 1;
                /*M! set statement innodb_lock_wait_timeout = 0 for */
                select count(*) into v_found from tenure_rates where name = v_name for update /*!80001 nowait */;
            end;
        end if;
        if v_is_skipped then
            set p_reply = concat(p_reply, '0\n');
        else
            call tenure_rate_decide(v_name, cast(substring(p_requests, v_position, 1) as signed),
                substring(p_requests, v_position + 15 + v_name_length, v_takes_length), v_reply, v_has_inserted);
            set p_reply = concat(p_reply, '1\n', v_reply);
        end if;
        set v_position = v_position + 15 + v_name_length + v_takes_length;
    end while;
    if v_has_inserted then
        call tenure_require_key('tenure_rates');
    end if;
end
//
create procedure tenure_rate_batch(in p_requests longblob)
sql security invoker
begin
    declare v_reply longtext;
    declare exit handler for sqlexception
    begin
        rollback;
        resignal;
    end;
    set transaction isolation level read committed;
    start transaction;
    call tenure_rate_batch_rows(p_requests, v_reply);
    call tenure_check_writable();
    commit;
    select v_reply as said, cast(@@global.read_only as char) as read_only;
end
//
-- Deletes the idle rate limits among the next p_most that follow p_after. Sets p_after to the last of those names, or
-- to null if there was none.
create procedure tenure_prune_rates_chunk(in p_most int, inout p_after varbinary(1280), out p_pruned bigint)
begin
    declare v_now bigint default timestampdiff(microsecond, timestamp'1970-01-01 00:00:00', utc_timestamp(6));
    declare v_start varbinary(1280) default p_after;
    select max(name) into p_after
        from (select name from tenure_rates where name > v_start order by name limit p_most) chunk;
    delete from tenure_rates where name > v_start and name <= p_after and empty_us <= v_now;
    set p_pruned = row_count();
end
//
-- Like tenure_prune, for idle rate limits.
create procedure tenure_prune_rates(in p_most int)
sql security invoker
begin
    declare v_chunk_rows int default 500;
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
        call tenure_prune_rates_chunk(v_chunk_rows, v_after, v_pruned);
        call tenure_check_writable();
        commit and no chain no release;
        set v_total = v_total + v_pruned;
    until v_after is null or v_total >= p_most end repeat;
    select v_total as pruned;
end
//
