-- The smallest write: WAIT counts from the last one of its connection.
-- KEYS: 1 the token counter, which may skip numbers. On a cluster 2: its last 16 digits are the replication id.
-- Once a script has tried to write, be it for nothing, the server lets it go on without memory: renewals need none.
redis.pcall('HDEL', KEYS[1], '')
if KEYS[2] then return redis.call('HINCRBY', KEYS[1], string.sub(KEYS[2], -16), '1') end
return redis.call('INCR', KEYS[1])
