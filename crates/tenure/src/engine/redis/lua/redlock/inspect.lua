-- Reads the holder of a lock on this server.
--
-- KEYS[1]  the lock
--
-- Reply: {value, remaining TTL}, or {} if the key is missing or is not a string.
--
-- Invariant: it writes nothing.
local lock_value = redis.pcall('GET', KEYS[1])
if type(lock_value) ~= 'string' then return {} end
return {lock_value, redis.call('PTTL', KEYS[1])}
