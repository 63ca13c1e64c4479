-- Reads the holders, the waiters and the run record of a key.
--
-- KEYS[1..6]  as in common/grant.lua, except that KEYS[4] is the run record
-- ARGV[1]     `1` to list the waiters, or `0` to omit them
--
-- Reply, one of:
--   {VIEW, the lock's value, remaining TTL, waiters, run record, its age, permit total, shared holders}
--   {NOT_A_LOCK, type}
-- Each shared holder takes four elements: owner, remaining TTL, `<weight>|<token>` and value. A missing item
-- is false, because nil would end the reply.
--
-- Needs: common/constants.lua
--
-- Invariant: it writes nothing. Expired holders and waiters are omitted, but not removed.
local lock_key = KEYS[1]
local queue_key = KEYS[2]
local entries_key = KEYS[3]
local record_key = KEYS[4]
local holders_key = KEYS[5]
local details_key = KEYS[6]

local key_type = redis.call('TYPE', lock_key).ok
if key_type ~= 'string' and key_type ~= 'none' then return {NOT_A_LOCK, key_type} end
local lock_value = redis.call('GET', lock_key)
local remaining = redis.call('PTTL', lock_key)
if lock_value and remaining == NO_EXPIRY then return {NOT_A_LOCK, 'string without expiry'} end

local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)

local waiters = {}
if ARGV[1] == '1' then
  for _, owner in ipairs(redis.call('ZRANGE', queue_key, '0', '-1')) do
    local entry = redis.call('HGET', entries_key, owner)
    local deadline = entry and tonumber(string.match(entry, '^(%d+)|'))
    if deadline and deadline > now then waiters[#waiters + 1] = owner end
  end
end

local is_marker = lock_value and string.sub(lock_value, 1, #MARKER_PREFIX) == MARKER_PREFIX
local permit_total = is_marker and redis.call('HGET', details_key, lock_value)
local holders = {}
if permit_total then
  permit_total = tonumber(permit_total)
  local owners_and_deadlines = redis.call('ZRANGE', holders_key, '0', '-1', 'WITHSCORES')
  for index = 1, #owners_and_deadlines, 2 do
    local owner = owners_and_deadlines[index]
    local deadline = tonumber(owners_and_deadlines[index + 1])
    if deadline > now then
      holders[#holders + 1] = owner
      holders[#holders + 1] = deadline - now
      holders[#holders + 1] = redis.call('HGET', details_key, owner)
      holders[#holders + 1] = redis.call('HGET', details_key, '=' .. owner)
    end
  end
end

local written_at, record = string.match(redis.call('GET', record_key) or '', '^(%d+):(.*)$')
local record_age = record and math.max(0, now - written_at) or 0
return {VIEW, lock_value, remaining, waiters, record or false, record_age, permit_total, holders}
