-- Checks whether the user may run the commands of a renewal.
--
-- ARGV[1]  a key name that the user may access
--
-- Reply: the first command that is not permitted, or nil.
--
-- Invariant: it accesses no key, so it works on every node of a cluster.
local name = ARGV[1]
local commands = {
  {'TIME'},
  {'GET', name},
  {'PTTL', name},
  {'PEXPIRE', name, '1'},
  {'HGET', name, 'a'},
  {'ZSCORE', name, 'a'},
  {'ZADD', name, '1', 'a'},
}
for _, command in ipairs(commands) do
  if not redis.acl_check_cmd(unpack(command)) then return command[1] end
end
