-- Fails, with the error of a missing table, unless the column `name` of this table has a unique key.
--
-- An upsert cannot prove that here. It names no key, so a prefix or MariaDB's HASH index would pass too.
--
-- Invariant: callers check after their write. Its metadata lock keeps the answer true until the commit.
create procedure tenure_require_key(in p_table varchar(64) character set ascii)
begin
    declare v_message varchar(128) default concat('the unique key of ', p_table, ' (name) is missing');
    if not @HAS_NAME_KEY@ then
        signal sqlstate '42S02' set mysql_errno = 1146, message_text = v_message;
    end if;
end
//
