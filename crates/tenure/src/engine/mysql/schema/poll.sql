-- Reads the positions of queue entries. It locks and changes nothing, so waiters can call it often.
--
-- Inputs and reply: as for tenure_renew_rows, but a line has only the index, the verdict and the waiters ahead.
--   WAITS   the owner has a queue entry
--   HOLDS   it has none, usually because the key was handed to it
--
-- Invariant: the reply is only a hint. The handoff may not be flushed yet, so a renewal must confirm it.
create procedure tenure_poll(in p_stakes longblob)
begin
    declare v_pos int default 1;
    declare v_name_length int;
    declare v_reply longtext default '';
    declare v_index, v_own_seq, v_ahead bigint;
    declare v_name varbinary(1280);
    declare v_owner varbinary(16);
    while v_pos <= length(p_stakes) do
        set v_index = substr(p_stakes, v_pos, 10),
            v_owner = substr(p_stakes, v_pos + 29, 16),
            v_name_length = substr(p_stakes, v_pos + 45, 4),
            v_name = substr(p_stakes, v_pos + 49, v_name_length),
            v_pos = v_pos + 49 + v_name_length;
        select max(seq), null into v_own_seq, v_ahead from tenure_places where name = v_name and owner = v_owner;
        if v_own_seq is not null then
            -- The time zero saves reading the clock, and also counts the entries that have expired.
            call tenure_before(v_name, v_own_seq, 0, v_ahead);
        end if;
        set v_reply = concat(v_reply, v_index, ',', if(v_own_seq is null, @HOLDS@, @WAITS@), ',,',
            coalesce(v_ahead, ''), ',,\n');
    end while;
    select v_reply as said;
end
//
