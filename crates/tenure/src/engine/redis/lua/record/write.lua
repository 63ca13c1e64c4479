-- Stores the run record of a key, together with the server's time.
--
-- KEYS[1]  the lock
-- KEYS[2]  the run record
-- KEYS[3]  the shared holders
-- KEYS[4]  the holder details
-- ARGV[1]  the owner prefix
-- ARGV[2]  the record to store
--
-- Reply: 1 if the owner holds the lock, and otherwise 0.
--
-- Needs: common/constants.lua, expiry.lua
--
-- Invariants:
-- * Only a current holder writes the record.
-- * The record of a run in progress gets no TTL, because the run may take any time.
-- * A write never replaces a later one of the same owner. A record that expires immediately gets no TTL either, because
--   it must still keep such a write out.
local lock_key = KEYS[1]
local record_key = KEYS[2]
local holders_key = KEYS[3]
local details_key = KEYS[4]
local owner_prefix = ARGV[1]
local record = ARGV[2]

local lock_value = redis.pcall('GET', lock_key)
if type(lock_value) ~= 'string' then return 0 end
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)

local holds_exclusively = string.sub(lock_value, 1, #owner_prefix) == owner_prefix
if not holds_exclusively then
  local is_marker = string.sub(lock_value, 1, #MARKER_PREFIX) == MARKER_PREFIX
  if not is_marker or not redis.call('HGET', details_key, lock_value) then return 0 end
  local owner = string.sub(owner_prefix, OWNER_ID_START, OWNER_ID_END)
  local deadline = redis.call('ZSCORE', holders_key, owner)
  if not deadline or tonumber(deadline) <= now then return 0 end
end

local write_pattern = '^%d*:?run1 %l+ %d+ [^ ;]*;owner=(%x+);write=(%d+)'
local writer, number = string.match(record, write_pattern)
local stored = redis.pcall('GET', record_key)
if writer and type(stored) == 'string' then
  local stored_writer, stored_number = string.match(stored, write_pattern)
  if stored_writer == writer and tonumber(stored_number) > tonumber(number) then return 1 end
end

-- This write has no effect. After it, a server that is out of memory lets the script continue.
redis.pcall('HDEL', record_key, '')
-- SET also removes the TTL of an earlier record.
redis.call('SET', record_key, string.format('%.0f', now) .. ':' .. record)
local expiry, run_state = parse_expiry(record)
if expiry and expiry > 0 and run_state ~= 'running' then
  redis.call('PEXPIRE', record_key, string.format('%.0f', expiry))
end
return 1
