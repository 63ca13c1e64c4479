-- Releases a hold, a queue entry, or both.
-- KEYS: as in all scripts about a key. ARGV: 1 `t1:<owner>:`
-- Returns 1 if there was something to release, else 0.
-- This part comes first, because most keys have no waiters and every step counts there.
local found = redis.pcall('GET', KEYS[1])
local is_mine = type(found) == 'string' and string.sub(found, 1, 36) == ARGV[1]
if redis.call('EXISTS', KEYS[2]) == 0 then
  if is_mine then return redis.call('DEL', KEYS[1]) end
  if type(found) ~= 'string' or string.sub(found, 1, 10) ~= 't1:shared:' then return 0 end
end

