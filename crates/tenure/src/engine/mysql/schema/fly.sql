-- Grants the exclusive claims without a value whose names have no row, with the number p_now. p_positions lists where the requests
-- begin in p_asks. Sets bit n of p_done if request n was granted.
create procedure tenure_fly_new_names(in p_host varbinary(512), in p_asks longblob, in p_positions varchar(1024),
    in p_now bigint, inout p_done bigint unsigned)
new_names: begin
    declare v_new bigint unsigned;
    declare v_floor bigint;
    select bit_or(1 << (r.n - 1)) into v_new
        from json_table(p_positions, '$[*]' columns (n for ordinality, pos int path '$')) r
        left join tenure_keys k force index (primary)
            on k.name = substr(p_asks, r.pos + 70, substr(p_asks, r.pos + 58, 4))
        where r.pos > 0 and k.name is null and substr(p_asks, r.pos, 2) = '11'
            and substr(p_asks, r.pos + 62, 8) = '00000000';
    if v_new = 0 then
        leave new_names;
    end if;
    -- As in tenure_fly_rows, this waits for a prune, and the batch fails if another transaction inserts one of the names first.
    select max(floor_raw) into v_floor from tenure_meta where one = 1 lock in share mode;
    if v_floor < p_now and p_now < 4503599627370496 then
        insert into tenure_keys (name, raw, used_us, owner, until_us, host, since_ms, value)
            select substr(p_asks, r.pos + 70, substr(p_asks, r.pos + 58, 4)), p_now, p_now, substr(p_asks, r.pos + 42, 16),
                p_now + cast(substr(p_asks, r.pos + 23, 19) as signed), p_host, p_now div 1000, ''
            from json_table(p_positions, '$[*]' columns (n for ordinality, pos int path '$')) r
            where v_new >> (r.n - 1) & 1;
        set p_done = p_done | v_new;
    end if;
end
//
-- Executes the uncontended requests among the 64 of a batch that begin at p_first. tenure_fly_rows describes their format.
--
-- A request is uncontended if it is an exclusive claim, without a value, of a free name, or the release of a hold that is in the
-- row and has not expired. One statement locks all their rows, and another one changes them. The server spends
-- most of its time on starting statements, so this costs far less than two statements for each request.
--
-- Bit n of p_done is set if request n was executed. The number of each grant is p_now, which exceeds the name's last number.
create procedure tenure_fly_uncontended(in p_host varbinary(512), in p_asks longblob, in p_first int,
    out p_done bigint unsigned, out p_now bigint)
begin
    declare v_pos int default p_first;
    declare v_count int default 0;
    declare v_name, v_previous varbinary(1280);
    declare v_positions varchar(1024) default '';
    while v_count < 64 and v_pos <= length(p_asks) do
        -- These requests run before all others, so only the first request for a name may be among them.
        set v_count = v_count + 1, v_previous = v_name, v_name = substr(p_asks, v_pos + 70, substr(p_asks, v_pos + 58, 4)),
            v_positions = concat(v_positions, ',', if(v_name = v_previous, 'null', v_pos)),
            v_pos = v_pos + 70 + length(v_name) + substr(p_asks, v_pos + 62, 8);
    end while;
    set v_positions = concat('[', substr(v_positions, 2), ']');
    set p_now = timestampdiff(microsecond, timestamp'1970-01-01 00:00:00', utc_timestamp(6));
    -- MySQL compiles this statement only if it names the table to lock. MariaDB has no such clause, and skips the comment.
    select bit_or(1 << (r.n - 1)) into p_done
        from json_table(v_positions, '$[*]' columns (n for ordinality, pos int path '$')) r
        straight_join tenure_keys k force index (primary)
            on k.name = substr(p_asks, r.pos + 70, substr(p_asks, r.pos + 58, 4))
        where r.pos > 0 and not k.crowd and case substr(p_asks, r.pos, 2)
            when '11' then k.owner is null and k.raw < p_now and p_now < 4503599627370496
                and substr(p_asks, r.pos + 62, 8) = '00000000'
            when '21' then k.owner = substr(p_asks, r.pos + 42, 16) and k.until_us > p_now
        end
        for update /*!80001 of k */ skip locked;
    if p_done <> 0 then
        -- Every row exists and is locked, so nothing is inserted. An update with a join would need a temporary table on disk.
        -- A free row is claimed, and any other is released. The assignments see earlier ones, so the owner comes last.
        insert into tenure_keys (name, raw, used_us)
            select substr(p_asks, r.pos + 70, substr(p_asks, r.pos + 58, 4)), p_now, p_now
            from json_table(v_positions, '$[*]' columns (n for ordinality, pos int path '$')) r
            where p_done >> (r.n - 1) & 1
            on duplicate key update
                raw = if(owner is null, p_now, raw),
                used_us = if(owner is null, p_now, used_us),
                until_us = if(owner is null, p_now + cast(substr(p_asks, r.pos + 23, 19) as signed), 0),
                host = if(owner is null, p_host, null),
                since_ms = if(owner is null, p_now div 1000, null),
                value = if(owner is null, '', null),
                owner = if(owner is null, substr(p_asks, r.pos + 42, 16), null);
    end if;
    if bit_count(p_done) < v_count then
        call tenure_fly_new_names(p_host, p_asks, v_positions, p_now, p_done);
    end if;
end
//
-- A batch: requests sorted by name, executed in order in one transaction. Returns a text with a line for each: at,
-- verdict, raw, left, ahead, holder (hexadecimal), detail; empty where there is none.
-- A request is, with digits padded to so many characters: kind (1: 1 claim, 2 release), mode (1: 1 exclusive, 2 shared,
-- 3 permits), whether it joins (1), how many permits it takes (10) of how many (10), the term in microseconds (19),
-- the owner (16 bytes), the length of the name (4) and of the value (8), the name, the value. The next one follows. A
-- JSON text is several times slower: it becomes a table on disk.
-- Verdicts: 1 granted, 2 held already, 3 busy, 4 released, 5 was lost, 6 another transaction has the row, 7 another mode
-- is in use (detail), 8 the queue is full, 9 the numbers are used up.
create procedure tenure_fly_rows(in p_alone int, in p_host varbinary(512), in p_asks longblob, out p_said longtext)
begin
    declare v_said longtext default '';
    declare v_at int default 0;
    declare v_pos int default 1;
    declare v_kind, v_mode, v_joins, v_verdict int;
    declare v_crowd int;
    declare v_found, v_there, v_take, v_total, v_term, v_now, v_raw, v_left, v_ahead, v_detail, v_floor bigint;
    declare v_last, v_until, v_named, v_valued bigint;
    declare v_name varbinary(1280);
    declare v_owner, v_held varbinary(16);
    declare v_value mediumblob;
    declare v_host, v_holder varbinary(512);
    declare v_done bigint unsigned default 0;
    declare v_done_at bigint;
    -- Statements on sets pay from about four requests on, unless large values must be copied for them. They need json_table,
    -- which is not tested on every supported version of MySQL.
    declare v_uses_sets int default length(p_asks) between 320 and 200000 and version() like '%MariaDB%';
    requests: while v_pos <= length(p_asks) do
        if v_uses_sets then
            if v_at % 64 = 0 then
                call tenure_fly_uncontended(p_host, p_asks, v_pos, v_done, v_done_at);
            end if;
            if v_done >> (v_at % 64) & 1 then
                set v_at = v_at + 1,
                    v_said = concat(v_said, v_at, if(substr(p_asks, v_pos, 1) = '1',
                        concat(',1,', v_done_at, ',', cast(substr(p_asks, v_pos + 23, 19) as signed), ',,,\n'), ',4,,,,,\n')),
                    v_pos = v_pos + 70 + substr(p_asks, v_pos + 58, 4) + substr(p_asks, v_pos + 62, 8);
                iterate requests;
            end if;
        end if;
        set v_at = v_at + 1, v_kind = substr(p_asks, v_pos, 1), v_mode = substr(p_asks, v_pos + 1, 1),
            v_joins = substr(p_asks, v_pos + 2, 1), v_take = substr(p_asks, v_pos + 3, 10),
            v_total = substr(p_asks, v_pos + 13, 10), v_term = substr(p_asks, v_pos + 23, 19),
            v_owner = substr(p_asks, v_pos + 42, 16), v_named = substr(p_asks, v_pos + 58, 4),
            v_valued = substr(p_asks, v_pos + 62, 8), v_name = substr(p_asks, v_pos + 70, v_named),
            v_value = substr(p_asks, v_pos + 70 + v_named, v_valued), v_pos = v_pos + 70 + v_named + v_valued;
        set v_raw = null, v_left = null, v_ahead = null, v_holder = null, v_detail = null;
        if p_alone then
            select count(*), max(raw), max(crowd), max(owner), max(until_us), max(host)
                into v_found, v_last, v_crowd, v_held, v_until, v_host
                from tenure_keys where name = v_name for update;
        else
            select count(*), max(raw), max(crowd), max(owner), max(until_us), max(host)
                into v_found, v_last, v_crowd, v_held, v_until, v_host
                from tenure_keys where name = v_name for update skip locked;
        end if;
        set v_now = timestampdiff(microsecond, timestamp'1970-01-01 00:00:00', utc_timestamp(6));
        set v_verdict = null;
        if v_found = 0 then
            select count(*) into v_there from tenure_keys where name = v_name;
            if v_there then
                set v_verdict = 6;
            elseif v_kind = 2 then
                set v_verdict = 5;
            else
                -- A prune locks this row exclusively while it commits, so a name starts from the minimum that every earlier
                -- deletion has left.
                select max(floor_raw) into v_floor from tenure_meta where one = 1 lock in share mode;
                insert into tenure_keys (name, raw, used_us) values (v_name, v_floor, v_now);
                set v_last = v_floor, v_crowd = 0, v_held = null, v_until = 0;
            end if;
        end if;
        if v_verdict is null and not v_crowd then
            -- No waiters and at most one holder, an exclusive one: the hold is in the row.
            if v_kind = 2 then
                set v_verdict = 5;
                if v_held = v_owner then
                    set v_verdict = if(v_until > v_now, 4, 5);
                    update tenure_keys set owner = null, until_us = 0, host = null, since_ms = null, value = null
                        where name = v_name;
                end if;
            elseif v_mode = 1 and v_last >= 9007199254740990 then
                set v_verdict = 9;
            elseif v_mode = 1 and (v_held is null or v_held = v_owner or v_until <= v_now) then
                -- A claim by the holder gets a new value and a new number, never a new term.
                set v_verdict = if(v_held = v_owner and v_until > v_now, 2, 1);
                set v_raw = greatest(v_last + 1, if(v_now < 4503599627370496, v_now, 0));
                if v_verdict = 2 then
                    set v_left = v_until - v_now;
                    update tenure_keys set raw = v_raw, used_us = v_now, value = v_value where name = v_name;
                else
                    set v_left = v_term;
                    update tenure_keys set raw = v_raw, used_us = v_now, owner = v_owner, until_us = v_now + v_term,
                        host = p_host, since_ms = v_now div 1000, value = v_value where name = v_name;
                end if;
            elseif not v_joins and v_mode <> 3 and v_held <> v_owner and v_until > v_now then
                set v_verdict = 3, v_left = v_until - v_now, v_holder = v_host;
            else
                -- The name gets a crowd.
                if v_until > v_now then
                    insert into tenure_holds select name, owner, 1, 0, 0, raw, until_us, host, since_ms, value
                        from tenure_keys where name = v_name and owner is not null;
                end if;
                update tenure_keys set crowd = 1, owner = null, until_us = 0, host = null, since_ms = null, value = null
                    where name = v_name;
            end if;
        end if;
        if v_verdict is null then
            if v_kind = 1 then
                call tenure_enter(p_host, v_name, v_owner, v_mode, v_take, v_total, v_term, v_value, v_joins, v_now,
                    v_verdict, v_raw, v_left, v_ahead, v_holder, v_detail);
            else
                call tenure_leave(v_name, v_owner, v_now, v_verdict);
            end if;
            update tenure_keys set crowd = exists (select 1 from tenure_holds h where h.name = v_name)
                or exists (select 1 from tenure_places p where p.name = v_name)
                where name = v_name;
        end if;
        set v_said = concat(v_said, v_at, ',', v_verdict, ',', coalesce(v_raw, ''), ',', coalesce(v_left, ''), ',',
            coalesce(v_ahead, ''), ',', coalesce(hex(v_holder), ''), ',', coalesce(v_detail, ''), '\n');
    end while;
    set p_said = v_said;
end
//
-- Renews holds and refreshes queue entries, sorted by name. Returns a line for each: at, verdict, left, ahead, when the first
-- hold ends, holder. Verdicts: 1 holds, 2 waits, 3 lost, 6 another transaction has the row even after a few more tries. The
-- procedure waits for no row, so that one that is stuck costs no other lease. A request is: at (10), the term (19), the owner (16
-- bytes), the length of the name (4), the name.
create procedure tenure_renew_rows(in p_stakes longblob, out p_said longtext)
begin
    declare v_pos int default 1;
    declare v_named int;
    declare v_said longtext default '';
    declare v_at, v_verdict, v_try int;
    declare v_crowd int;
    declare v_found, v_there, v_term, v_now, v_until, v_place, v_left, v_ahead, v_ends bigint;
    declare v_free_at, v_near, v_near_ahead, v_between bigint;
    declare v_name, v_settled varbinary(1280);
    declare v_owner, v_held varbinary(16);
    declare v_holder varbinary(512);
    while v_pos <= length(p_stakes) do
        set v_at = substr(p_stakes, v_pos, 10), v_term = substr(p_stakes, v_pos + 10, 19),
            v_owner = substr(p_stakes, v_pos + 29, 16), v_named = substr(p_stakes, v_pos + 45, 4),
            v_name = substr(p_stakes, v_pos + 49, v_named), v_pos = v_pos + 49 + v_named;
        set v_left = null, v_ahead = null, v_verdict = null, v_try = 0;
        tries: loop
            -- The work for the first queue entry of a name is not repeated for the next: a client may have a thousand.
            if v_name = v_settled then
                leave tries;
            end if;
            select count(*), max(crowd), max(owner), max(until_us) into v_found, v_crowd, v_held, v_until
                from tenure_keys where name = v_name for update skip locked;
            if v_found then
                leave tries;
            end if;
            select count(*) into v_there from tenure_keys where name = v_name;
            if v_there = 0 then
                set v_verdict = 3;
                leave tries;
            end if;
            set v_try = v_try + 1;
            if v_try > 8 then
                set v_verdict = 6;
                leave tries;
            end if;
            do sleep(0.001 * v_try);
        end loop;
        set v_now = timestampdiff(microsecond, timestamp'1970-01-01 00:00:00', utc_timestamp(6));
        if v_verdict is null and not v_crowd then
            set v_verdict = 3;
            if v_held = v_owner and v_until > v_now then
                set v_left = greatest(v_until - v_now, v_term), v_verdict = 1;
                update tenure_keys set until_us = v_now + v_left where name = v_name;
            end if;
        end if;
        if v_verdict is null then
            set v_until = null;
            select max(seq) into v_place from tenure_places
                where name = v_name and owner = v_owner and deadline_us > v_now;
            if v_place is not null then
                update tenure_places set deadline_us = v_now + 3 * least(v_term div 3, 1000000)
                    where name = v_name and seq = v_place;
                if v_settled is null or v_settled <> v_name then
                    call tenure_settle(v_name, v_now);
                    call tenure_way(v_name, v_now, v_ends, v_holder);
                    set v_settled = v_name, v_free_at = v_now + v_ends, v_near = 0, v_near_ahead = 0;
                    -- The waiter may have been admitted.
                    select max(until_us) into v_until from tenure_holds
                        where name = v_name and owner = v_owner and until_us > v_now;
                end if;
            else
                select max(until_us) into v_until from tenure_holds
                    where name = v_name and owner = v_owner and until_us > v_now;
                set v_verdict = if(v_until is null, 3, null);
            end if;
            if v_until is not null then
                set v_left = greatest(v_until - v_now, v_term), v_verdict = 1;
                update tenure_holds set until_us = v_now + v_left where name = v_name and owner = v_owner;
            elseif v_verdict is null then
                set v_verdict = 2;
                -- Count from the previous entry: to begin anew with each of a thousand entries takes seconds.
                select count(*) into v_between from tenure_places
                    where name = v_name and seq >= least(v_near, v_place) and seq < greatest(v_near, v_place)
                        and deadline_us > v_now;
                set v_ahead = v_near_ahead + if(v_place > v_near, v_between, - v_between);
                set v_near = v_place, v_near_ahead = v_ahead;
                set v_ends = greatest(v_free_at - v_now, 0);
            end if;
        end if;
        set v_said = concat(v_said, v_at, ',', v_verdict, ',', coalesce(v_left, ''), ',', coalesce(v_ahead, ''), ',',
            if(v_verdict = 2, coalesce(v_ends, ''), ''), ',', if(v_verdict = 2, coalesce(hex(v_holder), ''), ''), '\n');
    end while;
    set p_said = v_said;
end
//
