-- Changes the mode and the value of a held lock. The arguments and the reply are those of `fly` with one acquire
-- request that does not join the queue. The request never creates a lock: if the owner does not hold the key, the reply
-- is "busy".
--
-- This is a separate function so that a schema without it fails the call, instead of treating it as an ordinary
-- request.
create or replace function @SCHEMA@.update_lock(alone boolean, client text, host text, kinds int2[],
    keys text[],
    owners bytea[], modes int2[], takes int4[], totals int4[], terms int8[], vals bytea[], joins bool[])
returns table(at int4, verdict int2, raw int8, left_us int8, ahead int4, holder text, detail text)
language plpgsql as $$
begin
    begin
        select reply.* into at, verdict, raw, left_us, ahead, holder, detail
            from @SCHEMA@.fly(alone, client, host, kinds, keys, owners, modes, takes, totals, terms, vals,
                joins) reply;
        if verdict = @GRANTED@ then
            -- The exception rolls back the call, so no other transaction ever sees that lock.
            raise sqlstate 'TN001';
        end if;
    exception when sqlstate 'TN001' then
        verdict := @BUSY@;
        raw := null;
        left_us := null;
    end;
    return next;
end
$$;
