-- Reports what a client's user may not be allowed to see: how many of the tables and views exist, whether the
-- definer can write despite read_only, which unique keys are missing, and which tables do not use InnoDB.
create procedure tenure_status()
begin
    select (select /*+ merge(tables) */ count(*) from information_schema.tables
            where table_schema = database() and table_name in (@RELATIONS@)) as relations,
        (select /*+ merge(tables) */ count(*) from information_schema.tables
            where table_schema = database() and table_name = 'tenure_rates') as has_rates,
        (select count(*) from information_schema.user_privileges
            where cast(replace(grantee, char(39), space(0)) as binary) = cast(current_user() as binary)
            and privilege_type in ('SUPER', 'READ_ONLY ADMIN', 'CONNECTION_ADMIN')) as ignores_read_only,
        @MISSING_KEYS@ as missing_keys;
end
//
-- Created last: if this procedure exists, so do the others.
create procedure tenure_version()
begin
    select version from tenure_meta where one = 1;
end
//
