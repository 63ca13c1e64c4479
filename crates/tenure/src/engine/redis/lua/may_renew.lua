-- Returns the first command of a renewal that the user may not run, or nothing. It accesses no key, so it works on every node of
-- a cluster. ARGV: 1 a name that the user may access
local name = ARGV[1]
local calls = {
  {'TIME'}, {'GET', name}, {'PTTL', name}, {'PEXPIRE', name, '1'}, {'HGET', name, 'a'}, {'ZSCORE', name, 'a'}, {'ZADD', name, '1', 'a'},
}
for _, call in ipairs(calls) do
  if not redis.acl_check_cmd(unpack(call)) then return call[1] end
end
