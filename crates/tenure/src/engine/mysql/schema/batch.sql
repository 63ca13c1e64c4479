-- Executes a batch of acquire and release requests in order, inside the caller's transaction.
--
-- Inputs: p_alone means that the batch has a single request, which may wait for its row. p_host is the label
-- of the process. p_asks has the requests, sorted by key and without separators. JSON would be several times
-- slower, because it becomes a table on disk. Numbers are padded decimal digits:
--   Offset             Bytes   Field
--   0                  1       ACQUIRE or RELEASE
--   MODE_AT            1       EXCLUSIVE, SHARED or PERMITS
--   JOINS_AT           1       whether a blocked request joins the queue
--   TAKE_AT            10      the permits to take
--   TOTAL_AT           10      the total of permits
--   TTL_AT             19      the TTL in microseconds
--   OWNER_AT           16      the owner, as bytes
--   KEY_LENGTH_AT      4       the length of the key
--   VALUE_LENGTH_AT    8       the length of the value
--   KEY_AT                     the key, followed by the value
--
-- Reply: p_said has one line per request, with the fields index, verdict, token, remaining time, waiters
-- ahead, holder in hexadecimal, and detail. A field that does not apply is empty. The verdict is one of:
--   GRANTED              a new lock, with its token and its TTL
--   ALREADY_HELD         the owner holds the key; it gets a new token, and keeps its expiry
--   BUSY                 with the remaining time and the host of a holder, and the waiters ahead if queued
--   RELEASED             the owner had a lock or a queue entry that had not expired
--   NOTHING_TO_RELEASE   the owner had neither
--   RETRY_ALONE          another transaction has locked the key's row, and nothing was changed
--   MODE_CONFLICT        the key is in use in another mode, which `detail` names
--   QUEUE_FULL           the key has MAX_QUEUE_LENGTH waiters
--   TOKENS_EXHAUSTED     the key's token has reached MAX_TOKEN
--
-- Invariants:
-- * A key is read and changed only while its row is locked.
-- * A batch does not wait for a locked row, so one stuck key delays no other.
-- * The tokens of a key keep increasing, even if it was pruned in between.
-- * No key is inserted while tenure_keys lacks its unique key, and a key that has several rows is not granted.
create procedure tenure_fly_rows(in p_alone int, in p_host varbinary(512), in p_asks longblob,
    out p_said longtext)
begin
    declare v_reply longtext default '';
    declare v_index int default 0;
    declare v_pos int default 1;
    declare v_kind, v_mode, v_joins, v_verdict int;
    declare v_uses_queue int;
    declare v_found, v_exists, v_take, v_total, v_ttl, v_now, v_token, v_remaining, v_ahead, v_detail,
        v_floor bigint;
    declare v_last_token, v_expiry, v_name_length, v_value_length bigint;
    declare v_name varbinary(1280);
    declare v_owner, v_current_owner varbinary(16);
    declare v_value mediumblob;
    declare v_host, v_holder varbinary(512);
    declare v_done bigint unsigned default 0;
    declare v_uncontended_token bigint;
    -- Statements on sets are faster from about four requests, unless they must copy large values. They need
    -- json_table, which is not tested on every supported version of MySQL.
    declare v_uses_sets int default length(p_asks) between 320 and 200000 and version() like '%MariaDB%';
    -- tenure_fly_new_names sets this too. A further parameter would break its callers during an update.
    set @tenure_has_inserted = false;
    requests: while v_pos <= length(p_asks) do
        -- Step 1: execute the uncontended requests together, 64 at a time.
        if v_uses_sets then
            if v_index % 64 = 0 then
                call tenure_fly_uncontended(p_host, p_asks, v_pos, v_done, v_uncontended_token);
            end if;
            if v_done >> (v_index % 64) & 1 then
                -- The verdict is GRANTED (1) for an ACQUIRE (1), and otherwise RELEASED (4).
                set v_index = v_index + 1,
                    v_reply = concat(v_reply, v_index, if(substr(p_asks, v_pos, 1) = '1',
                        concat(',1,', v_uncontended_token, ',',
                            cast(substr(p_asks, v_pos + @TTL_AT@, 19) as signed), ',,,\n'),
                        ',4,,,,,\n')),
                    v_pos = v_pos + @KEY_AT@ + substr(p_asks, v_pos + @KEY_LENGTH_AT@, 4)
                        + substr(p_asks, v_pos + @VALUE_LENGTH_AT@, 8);
                iterate requests;
            end if;
        end if;

        -- Step 2: decode any other request, and lock or insert its key's row.
        set v_index = v_index + 1,
            v_kind = substr(p_asks, v_pos, 1),
            v_mode = substr(p_asks, v_pos + @MODE_AT@, 1),
            v_joins = substr(p_asks, v_pos + @JOINS_AT@, 1),
            v_take = substr(p_asks, v_pos + @TAKE_AT@, 10),
            v_total = substr(p_asks, v_pos + @TOTAL_AT@, 10),
            v_ttl = substr(p_asks, v_pos + @TTL_AT@, 19),
            v_owner = substr(p_asks, v_pos + @OWNER_AT@, 16),
            v_name_length = substr(p_asks, v_pos + @KEY_LENGTH_AT@, 4),
            v_value_length = substr(p_asks, v_pos + @VALUE_LENGTH_AT@, 8),
            v_name = substr(p_asks, v_pos + @KEY_AT@, v_name_length),
            v_value = substr(p_asks, v_pos + @KEY_AT@ + v_name_length, v_value_length),
            v_pos = v_pos + @KEY_AT@ + v_name_length + v_value_length;
        set v_token = null, v_remaining = null, v_ahead = null, v_holder = null, v_detail = null;
        if p_alone then
            select count(*), max(raw), max(crowd), max(owner), max(until_us), max(host)
                into v_found, v_last_token, v_uses_queue, v_current_owner, v_expiry, v_host
                from tenure_keys where name = v_name for update;
        else
            select count(*), max(raw), max(crowd), max(owner), max(until_us), max(host)
                into v_found, v_last_token, v_uses_queue, v_current_owner, v_expiry, v_host
                from tenure_keys where name = v_name for update skip locked;
        end if;
        set v_now = timestampdiff(microsecond, timestamp'1970-01-01 00:00:00', utc_timestamp(6));
        set v_verdict = null;
        if v_found > 1 then
            call tenure_require_key('tenure_keys');
        elseif v_found = 0 then
            select count(*) into v_exists from tenure_keys where name = v_name;
            if v_exists then
                set v_verdict = @RETRY_ALONE@;
            elseif v_kind = @RELEASE@ then
                set v_verdict = @NOTHING_TO_RELEASE@;
            else
                -- A prune locks this row exclusively while it commits, so the floor covers every deleted key.
                select max(floor_raw) into v_floor from tenure_meta where one = 1 lock in share mode;
                if v_floor is null then
                    signal sqlstate '42S02' set mysql_errno = 1146, message_text = 'the table tenure_meta is empty';
                end if;
                insert into tenure_keys (name, raw, used_us) values (v_name, v_floor, v_now);
                set v_last_token = v_floor, v_uses_queue = 0, v_current_owner = null, v_expiry = 0,
                    @tenure_has_inserted = true;
            end if;
        end if;

        -- Step 3: without waiters and shared holders, the row alone decides most requests.
        if v_verdict is null and not v_uses_queue then
            if v_kind = @RELEASE@ then
                set v_verdict = @NOTHING_TO_RELEASE@;
                if v_current_owner = v_owner then
                    set v_verdict = if(v_expiry > v_now, @RELEASED@, @NOTHING_TO_RELEASE@);
                    update tenure_keys
                        set owner = null, until_us = 0, host = null, since_ms = null, value = null
                        where name = v_name;
                end if;
            elseif v_mode = @EXCLUSIVE@ and v_last_token >= @MAX_TOKEN@ then
                set v_verdict = @TOKENS_EXHAUSTED@;
            elseif v_mode = @EXCLUSIVE@
                and (v_current_owner is null or v_current_owner = v_owner or v_expiry <= v_now) then
                -- A holder gets a new value and a new token, but keeps its expiry.
                set v_verdict = if(v_current_owner = v_owner and v_expiry > v_now, @ALREADY_HELD@, @GRANTED@);
                set v_token = greatest(v_last_token + 1, if(v_now < @CLOCK_LIMIT@, v_now, 0));
                if v_verdict = @ALREADY_HELD@ then
                    set v_remaining = v_expiry - v_now;
                    update tenure_keys set raw = v_token, used_us = v_now, value = v_value
                        where name = v_name;
                else
                    set v_remaining = v_ttl;
                    update tenure_keys
                        set raw = v_token, used_us = v_now, owner = v_owner, until_us = v_now + v_ttl,
                        host = p_host, since_ms = v_now div 1000, value = v_value where name = v_name;
                end if;
                -- Step 2 has skipped a duplicate row if another transaction had locked it.
                if row_count() > 1 then
                    call tenure_require_key('tenure_keys');
                end if;
            elseif not v_joins and v_mode <> @PERMITS@ and v_current_owner <> v_owner
                and v_expiry > v_now then
                set v_verdict = @BUSY@, v_remaining = v_expiry - v_now, v_holder = v_host;
            else
                -- The request needs the queue or shares the key, so the holder moves to tenure_holds.
                if v_expiry > v_now then
                    -- A restore replaces one table at a time, and can leave earlier holders there.
                    delete from tenure_holds where name = v_name;
                    insert into tenure_holds select name, owner, @EXCLUSIVE@, 0, 0, raw, until_us, host,
                        since_ms, value
                        from tenure_keys where name = v_name and owner is not null;
                end if;
                update tenure_keys
                    set crowd = 1, owner = null, until_us = 0, host = null, since_ms = null, value = null
                    where name = v_name;
            end if;
        end if;

        -- Step 4: the procedures of the queue decide the rest.
        if v_verdict is null then
            if v_kind = @ACQUIRE@ then
                call tenure_enter(p_host, v_name, v_owner, v_mode, v_take, v_total, v_ttl, v_value, v_joins,
                    v_now, v_verdict, v_token, v_remaining, v_ahead, v_holder, v_detail);
            else
                call tenure_leave(v_name, v_owner, v_now, v_verdict);
            end if;
            -- If the request has joined the queue, `crowd` stays set.
            if v_ahead is null then
                select exists (select 1 from tenure_holds holder where holder.name = v_name)
                    or exists (select 1 from tenure_places entry where entry.name = v_name)
                    into v_uses_queue;
                if not v_uses_queue then
                    update tenure_keys set crowd = 0 where name = v_name;
                end if;
            end if;
        end if;
        set v_reply = concat(v_reply, v_index, ',', v_verdict, ',', coalesce(v_token, ''), ',',
            coalesce(v_remaining, ''), ',', coalesce(v_ahead, ''), ',', coalesce(hex(v_holder), ''), ',',
            coalesce(v_detail, ''), '\n');
    end while;
    if @tenure_has_inserted then
        call tenure_require_key('tenure_keys');
    end if;
    set p_said = v_reply;
end
//
