-- The procedures that clients call to write. Each wraps a procedure whose name ends in _rows in a
-- transaction.
--
-- Inputs and reply: those of the wrapped procedure. The reply also has the column read_only.
--
-- Invariant: nothing is committed on a read-only server. The rows are changed with the privileges of the
-- definer, who may be able to write despite read_only. The commit runs with the privileges of the caller, so
-- the server itself rejects it if it was demoted after the check. A privileged caller can still commit in
-- that moment, and learns it from the column read_only.

-- Executes a batch of acquire and release requests.
create procedure tenure_fly(in p_alone int, in p_host varbinary(512), in p_asks longblob)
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
    call tenure_fly_rows(p_alone, p_host, p_asks, v_reply);
    call tenure_check_writable();
    commit;
    select v_reply as said, cast(@@global.read_only as char) as read_only;
end
//
-- Changes the mode and the value of a held lock. The arguments and the reply are those of tenure_fly with one acquire
-- request that does not join the queue. The request never creates a lock: if the owner does not hold the key, the reply
-- is "busy".
--
-- This is a separate procedure so that a database without it fails the call, instead of treating it as an ordinary
-- request.
create procedure tenure_update_lock(in p_alone int, in p_host varbinary(512), in p_asks longblob)
sql security invoker
begin
    declare v_new_lock varchar(16) default '1,1,%';
    declare v_busy varchar(16) default '1,3,,,,,\n';
    declare v_reply longtext;
    declare exit handler for sqlexception
    begin
        rollback;
        resignal;
    end;
    set transaction isolation level read committed;
    start transaction;
    call tenure_fly_rows(p_alone, p_host, p_asks, v_reply);
    call tenure_check_writable();
    if v_reply like v_new_lock then
        rollback;
        set v_reply = v_busy;
    else
        commit;
    end if;
    select v_reply as said, cast(@@global.read_only as char) as read_only;
end
//
-- Renews locks and refreshes queue entries.
create procedure tenure_renew(in p_stakes longblob)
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
    call tenure_renew_rows(p_stakes, v_reply);
    call tenure_check_writable();
    commit;
    select v_reply as said, cast(@@global.read_only as char) as read_only;
end
//
-- Like tenure_renew, for one key whose row was locked.
create procedure tenure_renew_alone(in p_stakes longblob)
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
    call tenure_renew_alone_rows(p_stakes, v_reply);
    call tenure_check_writable();
    commit;
    select v_reply as said, cast(@@global.read_only as char) as read_only;
end
//
-- Stores a run record.
create procedure tenure_note(in p_name varbinary(1280), in p_owner varbinary(16), in p_record mediumblob)
sql security invoker
begin
    declare v_stored bigint;
    declare exit handler for sqlexception
    begin
        rollback;
        resignal;
    end;
    set transaction isolation level read committed;
    start transaction;
    call tenure_note_rows(p_name, p_owner, p_record, v_stored);
    call tenure_check_writable();
    commit;
    select v_stored as `stored`, cast(@@global.read_only as char) as read_only;
end
//
