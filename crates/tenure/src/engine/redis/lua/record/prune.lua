-- Deletes a run record that has expired.
--
-- KEYS[1]  the lock
-- KEYS[2]  the run record
--
-- Reply: 1 if the record was deleted, and otherwise 0.
--
-- Needs: expiry.lua
--
-- Invariant: the record of a held lock is never deleted.
local lock_key = KEYS[1]
local record_key = KEYS[2]

local written_at, record = string.match(redis.call('GET', record_key) or '', '^(%d+):(.*)$')
local expiry = record and parse_expiry(record)
if not expiry or redis.call('EXISTS', lock_key) == 1 then return 0 end

local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
if now < tonumber(written_at) + expiry then return 0 end
return redis.call('DEL', record_key)
