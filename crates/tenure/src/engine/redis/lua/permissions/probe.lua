-- Checks the user's permissions by running the commands that the lock scripts need.
--
-- KEYS[1..3]  unused names for a lock, its queue and its queue entries
-- KEYS[4]     the token counter, which is only read
-- KEYS[5]     on a cluster only: an unused name
-- ARGV[1]     this client's channel
--
-- Reply: the first rejected command and its error, or an empty string.
--
-- Invariant: everything that it writes is deleted, or expires within 100 ms.
local lock_key = KEYS[1]
local queue_key = KEYS[2]
local entries_key = KEYS[3]
local counter_key = KEYS[4]
local is_cluster = KEYS[5] ~= nil
local channel = ARGV[1]

local commands = {
  {'TIME'},
  {'TYPE', lock_key},
  {'PTTL', lock_key},
  {'EXISTS', lock_key},
  {'GET', counter_key},
  {'PEXPIRE', lock_key, '100'},
  {'SET', lock_key, '1', 'PX', '100'},
  {'INCR', lock_key},
  {'DEL', lock_key},
  {'ZADD', queue_key, '1', 'a'},
  {'PEXPIRE', queue_key, '100'},
  {'ZSCORE', queue_key, 'a'},
  {'ZRANK', queue_key, 'a'},
  {'ZCARD', queue_key},
  {'ZRANGE', queue_key, '0', '0'},
  {'ZREM', queue_key, 'a'},
  {'ZPOPMIN', queue_key},
  {'HSET', entries_key, 'a', 'b'},
  {'PEXPIRE', entries_key, '100'},
  {'HGET', entries_key, 'a'},
  {'HMGET', entries_key, 'a'},
  {'HDEL', entries_key, 'a'},
  {is_cluster and 'SPUBLISH' or 'PUBLISH', channel, 'p1'},
}
if is_cluster then
  commands[#commands + 1] = {'HINCRBY', entries_key, 'n', '1'}
  commands[#commands + 1] = {'HVALS', entries_key}
  commands[#commands + 1] = {'DEL', entries_key}
end
for _, command in ipairs(commands) do
  local reply = redis.pcall(unpack(command))
  if type(reply) == 'table' and reply.err then return command[1] .. ' ' .. reply.err end
end
return ''
