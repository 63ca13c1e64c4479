-- Raises the token sequence above the clock. A client calls this when it connects.
--
-- Input: `p_went_back` is true if the client has received a token that was too small.
-- Reply: the sequence's value.
--
-- Invariants:
-- * The sequence never decreases. It is set a second's worth of tokens above the target, and other sessions
--   cannot draw a million tokens in the meantime. Clients that connect within that second need no lock.
-- * After a change of server, the target is ten seconds higher, because the previous server's clock may have
--   been that far ahead.
-- * No other target is as high, not even after tokens went back. A replica that is promoted next must still
--   end up above it.
-- * After a crash, no session draws a token before the skip is durable. `nextval` logs 32 values ahead, and
--   other sessions use them before that record is flushed. The clock does not cover them while the sequence
--   is ahead of it.
--
-- A crash empties the unlogged tables, so a missing marker row reveals it. The marker is in `session_places`
-- because existing grants would not cover a new table.
create or replace function @SCHEMA@.session_raise(p_went_back boolean) returns bigint
    language plpgsql volatile as $$
declare
    this_server text;
    clock bigint := @SCHEMA@.session_now();
    is_new_server boolean;
    has_marker boolean;
    target bigint;
    raised bigint;
    last_token bigint;
    has_lock boolean := false;
begin
    begin
        select control.system_identifier || '/' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8)
            into this_server from pg_control_system() control;
    exception when others then
        -- Aurora has no such log, but restarts a server when it becomes the primary.
        this_server := extract(epoch from pg_postmaster_start_time())::text;
    end;
    loop
        -- A server's identity is stored only after its tokens were raised, and no session draws one before.
        is_new_server := not exists (select from @SCHEMA@.session_server saved
            where saved.server = this_server);
        has_marker := exists (select from @SCHEMA@.session_places entry where entry.lock = @CRASH_MARKER@);
        target := clock + case when is_new_server then 11000000 when p_went_back then 9000000 else 0 end;
        select saved.last_value into last_token from @SCHEMA@.session_tokens saved;
        if target <= last_token and has_marker and not is_new_server then
            return last_token;
        end if;
        exit when has_lock;
        -- A lock with a two-part ID cannot collide with a key's. Once it is held, the loop checks again, because
        -- another session may have raised the sequence.
        has_lock := pg_try_advisory_xact_lock(1413828178, 1);
        if not has_lock then
            perform pg_sleep(0.002);
        end if;
    end loop;
    if target > last_token then
        raised := target + case when is_new_server then 0 else 1000000 end;
    end if;
    -- Earlier revisions set no marker. The rows of their locks show that sessions are already drawing tokens.
    if not has_marker and not exists (select from @SCHEMA@.session_holds) then
        raised := greatest(raised, last_token + @TOKENS_SKIPPED_AFTER_CRASH@);
    end if;
    if raised is not null then
        perform setval('@SCHEMA@.session_tokens', raised);
    end if;
    if not has_marker then
        insert into @SCHEMA@.session_places (lock, owner, life, channel, deadline)
            values (@CRASH_MARKER@, '', 0, '', 0) on conflict (lock, owner) do nothing;
    end if;
    insert into @SCHEMA@.session_server as saved (server) values (this_server)
        on conflict (only_one) do update set server = excluded.server where saved.server <> excluded.server;
    return (select saved.last_value from @SCHEMA@.session_tokens saved);
end $$;
