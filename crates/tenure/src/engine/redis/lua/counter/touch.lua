-- Skips one token, so that WAIT has a write to wait for. Every call sends this text, so keep it short.
--
-- KEYS[1]  the token counter
-- ARGV[1]  on a cluster only: the replication ID
--
-- Reply: the new counter.
--
-- Invariant: it names only one key, so it works in a migrating slot.

-- This write has no effect. After it, a server that is out of memory lets the script continue.
redis.pcall('HDEL', KEYS[1], '')
if ARGV[1] then return redis.call('HINCRBY', KEYS[1], ARGV[1], '1') end
return redis.call('INCR', KEYS[1])
