-- Reserves the first turn after a lock's next release. release.lua announces and deletes the reservation.
--
-- KEYS[1]  the reservation
-- ARGV[1]  the period for which the other waiters should not bid, in microseconds
-- ARGV[2]  the TTL of the reservation
--
-- Reply: 1 if it was stored, and otherwise 0.
--
-- Invariant: the longest period wins, because its client takes the longest to try again.
local stored_period = tonumber(redis.call('GET', KEYS[1])) or 0
if stored_period > tonumber(ARGV[1]) then return 0 end
redis.call('SET', KEYS[1], ARGV[1], 'PX', ARGV[2])
return 1
