-- Checks the user's permissions for the commands that a renewal needs, but a vote for a free lock does not.
--
-- KEYS[1]  an unused name
--
-- Reply: the first rejected command and its error, or an empty string.
--
-- Invariant: it creates no key.
local commands = {
  {'MGET', KEYS[1]},
  {'PTTL', KEYS[1]},
  {'PEXPIRE', KEYS[1], '100'},
}
for _, command in ipairs(commands) do
  local reply = redis.pcall(unpack(command))
  if type(reply) == 'table' and reply.err then return command[1] .. ' ' .. reply.err end
end
return ''
