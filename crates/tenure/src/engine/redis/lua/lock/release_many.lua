-- Releases several exclusive locks for which nobody waits.
--
-- KEYS  all locks, and then their queues in the same order
-- ARGV  the owner prefix for each lock
--
-- Reply: the positions, counted from 1, of the locks that were skipped. Those need release.lua.
--
-- Invariant: a lock is deleted only if it contains its owner's value and has no queue.

-- Locals are faster than globals in the loop.
local keys = KEYS
local owner_prefixes = ARGV
local find = string.find

local lock_count = #owner_prefixes
local any_has_queue = redis.call('EXISTS', unpack(keys, lock_count + 1)) > 0
local values = redis.call('MGET', unpack(keys, 1, lock_count))

-- The names to delete overwrite the values that have been checked, which saves a table.
local to_delete = values
local delete_count = 0
local skipped = {}
for index = 1, lock_count do
  local value = values[index]
  local is_owned = value and find(value, owner_prefixes[index], 1, true) == 1
  if is_owned and (not any_has_queue or redis.call('EXISTS', keys[lock_count + index]) == 0) then
    delete_count = delete_count + 1
    to_delete[delete_count] = keys[index]
  else
    skipped[#skipped + 1] = index
  end
end
if delete_count > 0 then redis.call('DEL', unpack(to_delete, 1, delete_count)) end
return skipped
