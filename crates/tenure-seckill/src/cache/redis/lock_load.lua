-- Lets one load at a time give the cache a new epoch.
--
-- KEYS[12] is the lock. ARGV from 2: the epoch that the load would replace or 0, the load's ID, and the lock's TTL in
-- milliseconds.
if is_loaded and sale.epoch > tonumber(ARGV[2]) then return 'needless' end
redis.call('SET', KEYS[12], ARGV[3], 'NX', 'PX', ARGV[4])
return redis.call('GET', KEYS[12]) == ARGV[3] and 'acquired' or 'busy'
