-- Reads the start of a value, by which a listing distinguishes locks from the data of other applications.
--
-- KEYS[1]  the key to read
--
-- Reply: the first bytes of the value, or '' unless the key is a string with an expiry.
--
-- Invariant: it writes nothing.
local OWNER_PREFIX_LENGTH = 36

if redis.call('PTTL', KEYS[1]) < 0 then return '' end
local value = redis.pcall('GET', KEYS[1])
if type(value) ~= 'string' then return '' end
return string.sub(value, 1, OWNER_PREFIX_LENGTH)
