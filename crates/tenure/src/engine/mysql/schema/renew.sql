-- Renews locks and refreshes queue entries, inside the caller's transaction.
--
-- Inputs: p_stakes has the requests, sorted by key and without separators. Each consists of its index (10
-- digits), the TTL in microseconds (19 digits), the owner (16 bytes), the length of the key (4 digits), and
-- the key.
--
-- Reply: p_said has one line per request, with the fields index, verdict, remaining time, waiters ahead, time
-- until the first lock expires, and holder in hexadecimal. Released clients reject a further field. The
-- verdict is one of:
--   HOLDS        the lock lasts for at least the reported time; the fourth field may have its token
--   WAITS        the queue entry was refreshed; the reply has the waiters ahead, and describes a holder
--   LOST         the owner has neither a lock nor a queue entry
--   ROW_LOCKED   another transaction has kept the key's row locked, and nothing was changed
--
-- Invariants:
-- * A renewal never revives an expired lock, and never shortens a TTL.
-- * A locked row is retried only briefly, so that one stuck key costs no other key its lease. The limit
--   applies to the whole call. Released clients need those retries, because they do not call tenure_renew_alone.
-- * A token is returned only if its row was changed. InnoDB can show a handoff before it is flushed, and only a
--   commit that has written something flushes the earlier ones.
create procedure tenure_renew_rows(in p_stakes longblob, out p_said longtext)
begin
    declare v_pos int default 1;
    declare v_name_length int;
    declare v_reply longtext default '';
    declare v_index, v_verdict, v_mode int;
    declare v_total, v_taken bigint;
    -- The semaphore whose holders are known to fit its total.
    declare v_counted_name varbinary(1280);
    declare v_attempt int default 0;
    declare v_uses_queue int;
    declare v_found, v_exists, v_ttl, v_now, v_expiry, v_own_seq, v_remaining, v_ahead, v_free_in bigint;
    declare v_free_at, v_token bigint;
    declare v_name, v_settled_name varbinary(1280);
    declare v_owner, v_current_owner varbinary(16);
    declare v_holder varbinary(512);
    while v_pos <= length(p_stakes) do
        set v_index = substr(p_stakes, v_pos, 10),
            v_ttl = substr(p_stakes, v_pos + 10, 19),
            v_owner = substr(p_stakes, v_pos + 29, 16),
            v_name_length = substr(p_stakes, v_pos + 45, 4),
            v_name = substr(p_stakes, v_pos + 49, v_name_length),
            v_pos = v_pos + 49 + v_name_length;
        set v_remaining = null, v_ahead = null, v_verdict = null, v_token = null;
        tries: loop
            -- A client may have a thousand entries in one queue. The first has locked the row and admitted
            -- waiters.
            if v_name = v_settled_name then
                leave tries;
            end if;
            select count(*), max(crowd), max(owner), max(until_us)
                into v_found, v_uses_queue, v_current_owner, v_expiry
                from tenure_keys where name = v_name for update skip locked;
            if v_found then
                leave tries;
            end if;
            select count(*) into v_exists from tenure_keys where name = v_name;
            if v_exists = 0 then
                set v_verdict = @LOST@;
                leave tries;
            end if;
            set v_attempt = v_attempt + 1;
            if v_attempt > 8 then
                set v_verdict = @ROW_LOCKED@;
                leave tries;
            end if;
            do sleep(0.000075 * (1 << v_attempt));
        end loop;
        set v_now = timestampdiff(microsecond, timestamp'1970-01-01 00:00:00', utc_timestamp(6));

        -- Without waiters and shared holders, the lock is in the key's row.
        if v_verdict is null and not v_uses_queue then
            set v_verdict = @LOST@;
            if v_current_owner = v_owner and v_expiry > v_now then
                set v_remaining = greatest(v_expiry - v_now, v_ttl), v_verdict = @HOLDS@;
                update tenure_keys set until_us = v_now + v_remaining where name = v_name;
                -- The unique key is missing, and each row of this key may have a holder.
                if row_count() > 1 then
                    set v_remaining = null, v_verdict = @LOST@;
                end if;
            end if;
        end if;

        -- Otherwise the owner has a queue entry, a row in tenure_holds, or nothing.
        if v_verdict is null then
            set v_expiry = null;
            select max(seq) into v_own_seq from tenure_places
                where name = v_name and owner = v_owner and deadline_us > v_now;
            if v_own_seq is not null then
                update tenure_places set deadline_us = v_now + 3 * least(v_ttl div 3, @MAX_REFRESH_INTERVAL@)
                    where name = v_name and seq = v_own_seq;
                if v_settled_name is null or v_settled_name <> v_name then
                    call tenure_settle(v_name, v_now);
                    call tenure_way(v_name, v_now, v_free_in, v_holder);
                    set v_settled_name = v_name, v_free_at = v_now + v_free_in;
                    -- The waiter may have been admitted.
                    select max(until_us) into v_expiry from tenure_holds
                        where name = v_name and owner = v_owner and until_us > v_now;
                end if;
            else
                select max(until_us), max(raw), max(mode), max(total) into v_expiry, v_token, v_mode, v_total
                    from tenure_holds where name = v_name and owner = v_owner and until_us > v_now;
                -- A restore can load a holder after the key was granted from the empty table.
                if v_mode = @EXCLUSIVE@ then
                    select if(count(*) = 0, v_expiry, null), if(count(*) = 0, v_token, null) into v_expiry, v_token
                        from tenure_holds where name = v_name and owner <> v_owner and until_us > v_now;
                elseif v_mode = @PERMITS@ and not (v_counted_name <=> v_name) then
                    select sum(take) into v_taken from tenure_holds where name = v_name and until_us > v_now;
                    if v_taken <= v_total then
                        set v_counted_name = v_name;
                    else
                        -- The newest holders that fit keep their permits.
                        select sum(take) into v_taken from tenure_holds
                            where name = v_name and until_us > v_now and raw >= v_token;
                        if v_taken > v_total then
                            set v_expiry = null, v_token = null;
                        end if;
                    end if;
                end if;
                set v_verdict = if(v_expiry is null, @LOST@, null);
            end if;
            if v_expiry is not null then
                set v_remaining = greatest(v_expiry - v_now, v_ttl), v_verdict = @HOLDS@;
                update tenure_holds set until_us = v_now + v_remaining
                    where name = v_name and owner = v_owner;
            elseif v_verdict is null then
                set v_verdict = @WAITS@;
                call tenure_before(v_name, v_own_seq, v_now, v_ahead);
                set v_free_in = greatest(v_free_at - v_now, 0);
            end if;
        end if;
        set v_reply = concat(v_reply, v_index, ',', v_verdict, ',', coalesce(v_remaining, ''), ',',
            coalesce(v_ahead, if(v_now + v_ttl > v_expiry, v_token, null), ''), ',',
            if(v_verdict = @WAITS@, coalesce(v_free_in, ''), ''), ',',
            if(v_verdict = @WAITS@, coalesce(hex(v_holder), ''), ''), '\n');
    end while;
    set p_said = v_reply;
end
//
-- Like tenure_renew_rows, for requests that all have the same key. It waits for that key's row in turn with the
-- acquire requests, so it succeeds even if they never leave the row free. A lock timeout fails the call.
create procedure tenure_renew_alone_rows(in p_stakes longblob, out p_said longtext)
begin
    declare v_name_length int default substr(p_stakes, 46, 4);
    declare v_name varbinary(1280) default substr(p_stakes, 50, v_name_length);
    declare v_found int;
    select count(*) into v_found from tenure_keys where name = v_name for update;
    -- A row is not skipped by the transaction that has locked it.
    call tenure_renew_rows(p_stakes, p_said);
end
//
