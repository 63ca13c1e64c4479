-- Acquires and releases on one key that has waiters or shared holders, or is about to get them.
--
-- Inputs: the fields of one request of tenure_fly_rows, and the current time as p_now.
-- Reply: the verdict and the fields that tenure_fly_rows returns for the request.
--
-- Invariants:
-- * The caller has locked the key's row, which protects its holders and its queue entries too.
-- * The weights of the holders never add up to more than the key's capacity.
-- * Waiters are admitted in order, and a new holder never overtakes a waiter whose entry has not expired.
-- * Every grant gets a greater token than the one before.

-- Issues the key's next token, or null if the tokens are exhausted. Tokens follow the clock, so that they
-- keep increasing after a loss of data. A clock beyond CLOCK_LIMIT is wrong, and is ignored.
create procedure tenure_mint(in p_name varbinary(1280), in p_now bigint, out p_raw bigint)
begin
    select max(raw) into p_raw from tenure_keys where name = p_name;
    if p_raw >= @MAX_TOKEN@ then
        set p_raw = null;
    else
        set p_raw = greatest(p_raw + 1, if(p_now < @CLOCK_LIMIT@, p_now, 0));
        update tenure_keys set raw = p_raw, used_us = p_now where name = p_name;
        if row_count() > 1 then
            call tenure_require_key('tenure_keys');
        end if;
    end if;
end
//
-- Removes expired holders and hands the key to the waiters that fit, in order.
create procedure tenure_settle(in p_name varbinary(1280), in p_now bigint)
begin
    declare v_seq, v_taken, v_take, v_total, v_deadline, v_ttl, v_token bigint;
    declare v_mode int;
    delete from tenure_holds where name = p_name and until_us <= p_now;
    heads: loop
        select min(seq) into v_seq from tenure_places where name = p_name;
        if v_seq is null then
            leave heads;
        end if;
        select max(mode), max(take), max(total), max(deadline_us), max(term_us)
            into v_mode, v_take, v_total, v_deadline, v_ttl
            from tenure_places where name = p_name and seq = v_seq;
        if v_deadline > p_now then
            -- An exclusive holder takes the whole capacity, a reader one unit, and any other holder its
            -- permits.
            select coalesce(sum(case mode when @EXCLUSIVE@ then @LOCK_CAPACITY@ when @SHARED@ then 1
                else take end), 0)
                into v_taken from tenure_holds where name = p_name;
            if v_taken + (case v_mode when @EXCLUSIVE@ then @LOCK_CAPACITY@ when @SHARED@ then 1
                else v_take end)
                > (case v_mode when @PERMITS@ then v_total else @LOCK_CAPACITY@ end) then
                leave heads;
            end if;
            call tenure_mint(p_name, p_now, v_token);
            if v_token is null then
                leave heads;
            end if;
            -- The waiter may have gone away, so its first TTL is only three queue refresh intervals.
            insert into tenure_holds
                select name, owner, mode, take, total, v_token,
                    p_now + 3 * least(term_us div 3, @MAX_REFRESH_INTERVAL@), host,
                    p_now div 1000, value
                from tenure_places where name = p_name and seq = v_seq;
            if row_count() > 1 then
                signal sqlstate '42S02'
                    set mysql_errno = 1146, message_text = 'the unique key of tenure_places (name, seq) is missing';
            end if;
        end if;
        delete from tenure_places where name = p_name and seq = v_seq;
        -- An exclusive holder leaves no room for the next waiter.
        if v_deadline > p_now and v_mode = @EXCLUSIVE@ then
            leave heads;
        end if;
    end loop;
end
//
-- Returns the number of waiters ahead of an entry. Beyond MAX_COUNTED_WAITERS entries, it returns an upper bound.
create procedure tenure_before(in p_name varbinary(1280), in p_seq bigint, in p_now bigint, out p_ahead bigint)
begin
    declare v_entries bigint default 0;
    -- Waiters may have left in between.
    select least(p_seq - min(seq), @MAX_QUEUE_LENGTH@) into p_ahead from tenure_places where name = p_name;
    if p_ahead > @MAX_COUNTED_WAITERS@ then
        select count(*) into v_entries from (
            select 1 from tenure_places where name = p_name and seq < p_seq
                order by seq limit @MAX_COUNTED_WAITERS@
        ) nearest;
    end if;
    if p_ahead > 0 and v_entries < @MAX_COUNTED_WAITERS@ then
        select count(*) into p_ahead from tenure_places
            where name = p_name and seq < p_seq and deadline_us > p_now;
    end if;
end
//
-- Records until when a queue is full, so that further requests need not count it. Null removes the record. The
-- negated time replaces the `seq` of the first entry, which keeps the order and is deleted with that entry.
create procedure tenure_set_full_until(in p_name varbinary(1280), in p_full_until bigint)
begin
    declare v_first_seq, v_second_seq bigint;
    select min(seq) into v_first_seq from tenure_places where name = p_name;
    if p_full_until is not null or v_first_seq < 0 then
        select min(seq) into v_second_seq from tenure_places where name = p_name and seq > v_first_seq;
        update tenure_places set seq = coalesce(-p_full_until, v_second_seq - 1, 0)
            where name = p_name and seq = v_first_seq;
    end if;
end
//
-- Executes an acquire request.
create procedure tenure_enter(in p_host varbinary(512), in p_name varbinary(1280), in p_owner varbinary(16),
    in p_mode int, in p_take bigint, in p_total bigint, in p_term bigint, in p_value mediumblob,
        in p_joins int,
    in p_now bigint, out p_verdict int, out p_raw bigint, out p_left bigint, out p_ahead bigint,
    out p_holder varbinary(512), out p_detail bigint)
enter: begin
    declare v_taken, v_queue_length, v_own_seq, v_expiry, v_total_in_use, v_full_until bigint;
    declare v_mode_in_use, v_has_entry int;
    declare v_fits int default 0;
    set p_raw = null, p_left = null, p_ahead = null, p_holder = null, p_detail = null;

    -- Most requests here join the queue behind an exclusive holder. Nobody can be admitted then.
    if p_joins and p_mode = @EXCLUSIVE@ then
        select max(until_us) - p_now, max(host) into p_left, p_holder from tenure_holds
            where name = p_name and mode = @EXCLUSIVE@ and owner <> p_owner and until_us > p_now;
    end if;
    if p_left is not null then
        select coalesce(max(seq), 0) + 1, coalesce(max(seq) - min(seq) + 1, 0) into v_own_seq, v_queue_length
            from tenure_places where name = p_name;
        select count(*) into v_has_entry from tenure_places where name = p_name and owner = p_owner;
        if v_queue_length < @MAX_QUEUE_LENGTH@ and not v_has_entry then
            insert into tenure_places values (p_name, v_own_seq, p_owner, p_mode, p_take, p_total, p_term,
                p_now + 3 * least(p_term div 3, @MAX_REFRESH_INTERVAL@), p_host, p_value);
            call tenure_before(p_name, v_own_seq, p_now, p_ahead);
            set p_verdict = @BUSY@;
            leave enter;
        end if;
        set p_left = null, p_holder = null;
    end if;

    call tenure_settle(p_name, p_now);
    -- The key is in use in the mode of its holders or of its first waiter. A holder may convert its own lock,
    -- unless that consists of permits.
    select max(in_use.mode), max(in_use.total) into v_mode_in_use, v_total_in_use from (
        select mode, total, owner from tenure_holds where name = p_name
        union all
        select mode, total, owner from tenure_places
            where name = p_name and seq = (select min(seq) from tenure_places where name = p_name)
    ) in_use where in_use.owner <> p_owner or in_use.mode = @PERMITS@;
    if v_mode_in_use is not null
        and ((v_mode_in_use = @PERMITS@) <> (p_mode = @PERMITS@)
        or (v_mode_in_use = @PERMITS@ and v_total_in_use <> p_total)) then
        -- The detail has the mode in its upper 32 bits, and the total of permits in the lower ones.
        set p_verdict = @MODE_CONFLICT@, p_detail = v_mode_in_use * 4294967296 + v_total_in_use;
        leave enter;
    end if;
    select coalesce(sum(
            case mode when @EXCLUSIVE@ then @LOCK_CAPACITY@ when @SHARED@ then 1 else take end), 0)
        into v_taken from tenure_holds where name = p_name and owner <> p_owner;
    set v_fits = v_taken + (case p_mode when @EXCLUSIVE@ then @LOCK_CAPACITY@ when @SHARED@ then 1
        else p_take end)
        <= (case p_mode when @PERMITS@ then p_total else @LOCK_CAPACITY@ end);

    -- The owner may already hold the key.
    select max(until_us) into v_expiry from tenure_holds where name = p_name and owner = p_owner;
    if v_expiry is not null then
        if v_fits then
            -- A holder gets a new value and a new token, but keeps its expiry.
            call tenure_mint(p_name, p_now, p_raw);
            if p_raw is null then
                set p_verdict = @TOKENS_EXHAUSTED@;
                leave enter;
            end if;
            update tenure_holds
                set mode = p_mode, take = p_take, total = p_total, raw = p_raw, value = p_value
                where name = p_name and owner = p_owner;
            set p_verdict = @ALREADY_HELD@, p_left = v_expiry - p_now;
            -- A holder that now takes less may admit others.
            call tenure_settle(p_name, p_now);
        else
            set p_verdict = @BUSY@;
            call tenure_way(p_name, p_now, p_left, p_holder);
        end if;
        leave enter;
    end if;

    -- A repeated request refreshes the queue entry, and keeps its position.
    select max(seq) into v_own_seq from tenure_places
        where name = p_name and owner = p_owner and deadline_us > p_now;
    if v_own_seq is not null then
        update tenure_places
            set deadline_us = p_now + 3 * least(p_term div 3, @MAX_REFRESH_INTERVAL@), value = p_value
            where name = p_name and seq = v_own_seq;
    end if;
    -- This is an upper bound, because waiters may have left in between.
    select coalesce(max(seq) - min(seq) + 1, 0) into v_queue_length from tenure_places where name = p_name;

    -- Grant the request if there is room and no waiter.
    if v_own_seq is null and v_fits and v_queue_length = 0 then
        call tenure_mint(p_name, p_now, p_raw);
        if p_raw is null then
            set p_verdict = @TOKENS_EXHAUSTED@;
            leave enter;
        end if;
        insert into tenure_holds values (p_name, p_owner, p_mode, p_take, p_total, p_raw, p_now + p_term,
            p_host, p_now div 1000, p_value);
        set p_verdict = @GRANTED@, p_left = p_term;
        leave enter;
    end if;

    -- The request is blocked. It joins the queue if it has asked to.
    if v_own_seq is null and p_joins then
        if v_queue_length >= @MAX_QUEUE_LENGTH@ then
            select -min(seq) into v_full_until from tenure_places where name = p_name;
            if v_full_until <= p_now then
                delete from tenure_places where name = p_name and deadline_us <= p_now;
                select if(count(*) >= @MAX_QUEUE_LENGTH@, min(deadline_us), null) into v_full_until
                    from tenure_places where name = p_name;
                call tenure_set_full_until(p_name, v_full_until);
            end if;
            if v_full_until is not null then
                set p_verdict = @QUEUE_FULL@;
                leave enter;
            end if;
        end if;
        -- An expired queue entry of this owner would conflict with the new one.
        delete from tenure_places where name = p_name and owner = p_owner;
        select coalesce(max(seq), 0) + 1 into v_own_seq from tenure_places where name = p_name;
        insert into tenure_places values (p_name, v_own_seq, p_owner, p_mode, p_take, p_total, p_term,
            p_now + 3 * least(p_term div 3, @MAX_REFRESH_INTERVAL@), p_host, p_value);
    end if;
    if v_own_seq is not null then
        call tenure_before(p_name, v_own_seq, p_now, p_ahead);
    end if;
    set p_verdict = @BUSY@;
    call tenure_way(p_name, p_now, p_left, p_holder);
end
//
-- Describes what blocks a request: the time until the first lock expires, and the host of a holder.
create procedure tenure_way(in p_name varbinary(1280), in p_now bigint, out p_left bigint,
    out p_holder varbinary(512))
begin
    select min(until_us) - p_now, max(host) into p_left, p_holder from tenure_holds where name = p_name;
end
//
-- Removes the owner's lock or queue entry, and admits waiters.
create procedure tenure_leave(in p_name varbinary(1280), in p_owner varbinary(16), in p_now bigint,
    out p_verdict int)
begin
    declare v_expiry bigint;
    set p_verdict = @RELEASED@;
    -- tenure_settle deletes a lock that has expired.
    delete from tenure_holds where name = p_name and owner = p_owner and until_us > p_now;
    if row_count() = 0 then
        select max(deadline_us) into v_expiry from tenure_places where name = p_name and owner = p_owner;
        delete from tenure_places where name = p_name and owner = p_owner;
        call tenure_set_full_until(p_name, null);
        set p_verdict = if(v_expiry > p_now, @RELEASED@, @NOTHING_TO_RELEASE@);
    end if;
    call tenure_settle(p_name, p_now);
end
//
