-- Tries the commands of a renewal, which the vote for a free lock does not use. KEYS: 1 a name under which nothing is stored
-- Returns the first command that was rejected and its error, or an empty string.
for _, call in ipairs({{'MGET', KEYS[1]}, {'PTTL', KEYS[1]}, {'PEXPIRE', KEYS[1], '100'}}) do
  local reply = redis.pcall(unpack(call))
  if type(reply) == 'table' and reply.err then return call[1] .. ' ' .. reply.err end
end
return ''
