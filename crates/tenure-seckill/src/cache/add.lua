-- Adds units. KEYS as in take.lua. ARGV: time of the last load, the returning buyer or empty, then item and quantity pairs.
if redis.call('HGET', KEYS[1], '#filled') ~= ARGV[1] then return 0 end
if ARGV[2] ~= '' then redis.call('HDEL', KEYS[2], ARGV[2]) end
redis.call('HINCRBY', KEYS[1], '#changes', 1)
for i = 3, #ARGV, 2 do redis.call('HINCRBY', KEYS[1], ARGV[i], ARGV[i + 1]) end
return 1
