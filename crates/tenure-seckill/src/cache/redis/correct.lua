-- Corrects the count of each item of which no unit has been taken or returned since it was read.
-- ARGV from 2: the generation that was seen, then for each item its name, the count that was seen, and the correct
-- count.
if not is_loaded or generation() ~= tonumber(ARGV[2]) then return 0 end
local has_changed = false
for i = 3, #ARGV, 3 do
  if (redis.call('HGET', counts, ARGV[i]) or '0') == ARGV[i + 1] then
    redis.call('HSET', counts, ARGV[i], ARGV[i + 2])
    has_changed = true
  end
end
if not has_changed then return 0 end
-- A correct count may include units whose addition is still on its way. A new load time makes add.lua ignore it.
redis.call('HINCRBY', counts, '#filled', 1)
seal(true)
return 1
