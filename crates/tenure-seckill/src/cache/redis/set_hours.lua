-- Changes the hours of a known sale. ARGV from 2: the opening time, the closing time, the keys' TTL in milliseconds,
-- and the generation that was seen before the hours were read.
if not is_loaded or generation() ~= tonumber(ARGV[5]) then return 0 end
redis.call('HSET', counts, '#opens', ARGV[2], '#closes', ARGV[3])
-- This rejects every copy of the hours that was read earlier.
redis.call('HINCRBY', counts, '#returns', 1)
redis.call('PEXPIRE', counts, ARGV[4])
align_keys()
seal(true)
return 1
