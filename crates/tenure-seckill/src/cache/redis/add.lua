-- Adds units. ARGV from 2: the time of the last load, the buyer whose order ended or nothing, then pairs of item and
-- quantity.
if ARGV[3] ~= '' then
  redis.call('SADD', former, ARGV[3])
  align_keys()
end
if redis.call('HGET', counts, '#filled') ~= ARGV[2] then return 0 end
if ARGV[3] ~= '' then redis.call('HDEL', buyers, ARGV[3]) end
redis.call('HINCRBY', counts, '#changes', 1)
redis.call('HINCRBY', counts, '#returns', 1)
for i = 4, #ARGV, 2 do redis.call('HINCRBY', counts, ARGV[i], ARGV[i + 1]) end
return 1
