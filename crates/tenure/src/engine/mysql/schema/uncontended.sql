-- Executes the uncontended requests of a batch together. The server spends most of its time on starting
-- statements, so this costs far less than two statements for each request.
--
-- A request is uncontended if it acquires a free key exclusively and without a value, or if it releases an
-- unexpired lock that is stored in the key's row. The first two characters of such a request are its kind and
-- its mode: '11' is an exclusive acquire, and '21' its release.
--
-- Inputs: p_asks is the batch, in the format that tenure_fly_rows describes.
-- Reply: p_done has one bit for each request, which is set if the request was executed.
--
-- Invariants:
-- * The token of each grant is p_now, and a key is granted here only if that exceeds its last token.
-- * Only the first request for a key is executed here, so the requests for one key keep their order.

-- Grants the uncontended acquire requests whose keys have no row. p_positions lists where the requests begin.
create procedure tenure_fly_new_names(in p_host varbinary(512), in p_asks longblob,
    in p_positions varchar(1024),
    in p_now bigint, inout p_done bigint unsigned)
new_names: begin
    declare v_new bigint unsigned;
    declare v_floor bigint;
    select bit_or(1 << (request.ordinal - 1)) into v_new
        from json_table(p_positions, '$[*]' columns (ordinal for ordinality, pos int path '$')) request
        left join tenure_keys key_row force index (primary)
            on key_row.name = substr(p_asks, request.pos + @KEY_AT@,
                substr(p_asks, request.pos + @KEY_LENGTH_AT@, 4))
        where request.pos > 0 and key_row.name is null and substr(p_asks, request.pos, 2) = '11'
            and substr(p_asks, request.pos + @VALUE_LENGTH_AT@, 8) = '00000000';
    if v_new = 0 then
        leave new_names;
    end if;
    -- As in tenure_fly_rows, this waits for a prune. The batch fails if another transaction inserts one of
    -- the keys first.
    select max(floor_raw) into v_floor from tenure_meta where one = 1 lock in share mode;
    if v_floor < p_now and p_now < @CLOCK_LIMIT@ then
        insert into tenure_keys (name, raw, used_us, owner, until_us, host, since_ms, value)
            select substr(p_asks, request.pos + @KEY_AT@, substr(p_asks, request.pos + @KEY_LENGTH_AT@, 4)),
                p_now, p_now, substr(p_asks, request.pos + @OWNER_AT@, 16),
                p_now + cast(substr(p_asks, request.pos + @TTL_AT@, 19) as signed), p_host, p_now div 1000, ''
            from json_table(p_positions, '$[*]' columns (ordinal for ordinality, pos int path '$')) request
            where v_new >> (request.ordinal - 1) & 1;
        set p_done = p_done | v_new, @tenure_has_inserted = true;
    end if;
end
//
-- Executes the uncontended requests among the 64 that begin at p_first. One statement locks all their rows,
-- and another changes them.
create procedure tenure_fly_uncontended(in p_host varbinary(512), in p_asks longblob, in p_first int,
    out p_done bigint unsigned, out p_now bigint)
begin
    declare v_pos int default p_first;
    declare v_count int default 0;
    declare v_name, v_previous varbinary(1280);
    declare v_positions varchar(1024) default '';
    -- The unique key is not the primary key. The caller then executes the requests one at a time.
    declare exit handler for 1176 set p_done = 0;
    while v_count < 64 and v_pos <= length(p_asks) do
        -- A further request for the same key gets no position.
        set v_count = v_count + 1,
            v_previous = v_name,
            v_name = substr(p_asks, v_pos + @KEY_AT@, substr(p_asks, v_pos + @KEY_LENGTH_AT@, 4)),
            v_positions = concat(v_positions, ',', if(v_name = v_previous, 'null', v_pos)),
            v_pos = v_pos + @KEY_AT@ + length(v_name) + substr(p_asks, v_pos + @VALUE_LENGTH_AT@, 8);
    end while;
    set v_positions = concat('[', substr(v_positions, 2), ']');
    set p_now = timestampdiff(microsecond, timestamp'1970-01-01 00:00:00', utc_timestamp(6));
    -- MySQL compiles this statement only if it names the table to lock. MariaDB has no such clause, and skips the
    -- comment.
    select bit_or(1 << (request.ordinal - 1)) into p_done
        from json_table(v_positions, '$[*]' columns (ordinal for ordinality, pos int path '$')) request
        straight_join tenure_keys key_row force index (primary)
            on key_row.name = substr(p_asks, request.pos + @KEY_AT@,
                substr(p_asks, request.pos + @KEY_LENGTH_AT@, 4))
        where request.pos > 0 and not key_row.crowd and case substr(p_asks, request.pos, 2)
            when '11' then key_row.owner is null and key_row.raw < p_now and p_now < @CLOCK_LIMIT@
                and substr(p_asks, request.pos + @VALUE_LENGTH_AT@, 8) = '00000000'
            when '21' then key_row.owner = substr(p_asks, request.pos + @OWNER_AT@, 16)
                and key_row.until_us > p_now
        end
        for update /*!80001 of key_row */ skip locked;
    if p_done <> 0 then
        -- Every row exists and is locked, so nothing is inserted. An update with a join would need a
        -- temporary table on disk. A free row is acquired, and any other is released. Each assignment sees
        -- the earlier ones, so the owner comes last.
        insert into tenure_keys (name, raw, used_us)
            select substr(p_asks, request.pos + @KEY_AT@, substr(p_asks, request.pos + @KEY_LENGTH_AT@, 4)),
                p_now, p_now
            from json_table(v_positions, '$[*]' columns (ordinal for ordinality, pos int path '$')) request
            where p_done >> (request.ordinal - 1) & 1
            on duplicate key update
                raw = if(owner is null, p_now, raw),
                used_us = if(owner is null, p_now, used_us),
                until_us = if(owner is null,
                    p_now + cast(substr(p_asks, request.pos + @TTL_AT@, 19) as signed), 0),
                host = if(owner is null, p_host, null),
                since_ms = if(owner is null, p_now div 1000, null),
                value = if(owner is null, '', null),
                owner = if(owner is null, substr(p_asks, request.pos + @OWNER_AT@, 16), null);
        -- An update counts twice. Without the unique key, the statement has inserted rows instead.
        if row_count() < 2 * bit_count(p_done) then
            set @tenure_has_inserted = true;
        end if;
    end if;
    if bit_count(p_done) < v_count then
        call tenure_fly_new_names(p_host, p_asks, v_positions, p_now, p_done);
    end if;
end
//
