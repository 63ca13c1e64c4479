-- Lets one node at a time give the cache a new epoch. The lock is part of the sale, so it is lost with the data.
--
-- ARGV from 2: the epoch that the node wants to replace, or 0, and the lock's TTL in milliseconds.
if is_loaded and sale.epoch > tonumber(ARGV[2]) then return 'needless' end
local now = now_ms()
if tonumber(redis.call('HGET', counts, '#loading') or 0) > now then return 'busy' end
redis.call('HSET', counts, '#loading', integer(now + ARGV[3]))
if not is_loaded then redis.call('PEXPIRE', counts, ARGV[3]) end
return 'acquired'
