-- Ends renew.lua for a holder whose cluster slot is migrating.
--
-- KEYS[1]  the lock
-- KEYS[2]  for a shared holder only: the shared holders
-- KEYS[3]  for a shared holder only: the holder details
-- ARGV     the owner prefix and the TTL
--
-- Reply: {RENEWED, remaining TTL} or {LOST}
--
-- Needs: renew.lua, common/constants.lua
--
-- Invariant: all KEYS exist while the owner holds the lock. A migrating slot rejects a call with a missing
-- key.
local lock_key = KEYS[1]
local holders_key = KEYS[2]
local details_key = KEYS[3]

local is_shared = holders_key and type(lock_value) == 'string' and redis.call('HGET', details_key, lock_value)
if not is_shared then return {LOST} end

local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local owner = string.sub(owner_prefix, OWNER_ID_START, OWNER_ID_END)
local deadline = tonumber(redis.call('ZSCORE', holders_key, owner) or 0)
if deadline <= now then return {LOST} end
if deadline >= now + ttl then return {RENEWED, deadline - now} end

redis.call('PEXPIRE', lock_key, math.max(ttl, redis.call('PTTL', lock_key)))
redis.call('ZADD', holders_key, now + ttl, owner)
-- This must match extend_holder_keys in common/grant.lua.
if redis.call('PTTL', holders_key) < ttl then
  local extended_ttl = ttl * 2 + 1000
  redis.call('PEXPIRE', holders_key, extended_ttl)
  redis.call('PEXPIRE', details_key, extended_ttl)
end
return {RENEWED, ttl}
