-- Reads the holder on this server. KEYS: 1 the lock. Returns {value, remaining} or nothing
local held = redis.pcall('GET', KEYS[1])
if type(held) ~= 'string' then return {} end
return {held, redis.call('PTTL', KEYS[1])}
