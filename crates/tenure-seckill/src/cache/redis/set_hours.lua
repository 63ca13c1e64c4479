-- Changes the hours of a known sale. ARGV from 2: the opening time, the closing time, and the keys' TTL in
-- milliseconds.
if redis.call('EXISTS', counts) == 0 then return 0 end
redis.call('HSET', counts, '#opens', ARGV[2], '#closes', ARGV[3])
redis.call('PEXPIRE', counts, ARGV[4])
align_keys()
return 1
