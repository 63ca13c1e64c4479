-- Releases an owner's lock or removes its queue entry, and admits the waiters that then fit.
--
-- KEYS     as in common/grant.lua
-- ARGV[1]  the owner prefix
--
-- Reply: 1 if the owner held the lock or was queued, and otherwise 0.
--
-- Needs:   common/constants.lua
-- Defines: owner_prefix, holds_exclusively
--
-- Invariant: a release never removes another owner's unexpired lock.
--
-- This first part handles a key without waiters or shared holders, before any function is created. The script
-- continues in release_handoff.lua and release_shared_or_queued.lua.
local owner_prefix = ARGV[1]
local lock_value = redis.pcall('GET', KEYS[1])
local is_string = type(lock_value) == 'string'
local holds_exclusively = is_string and string.sub(lock_value, 1, #owner_prefix) == owner_prefix

local has_queue = redis.call('EXISTS', KEYS[2]) == 1
if not has_queue then
  if holds_exclusively then return redis.call('DEL', KEYS[1]) end
  local is_marker = is_string and string.sub(lock_value, 1, #MARKER_PREFIX) == MARKER_PREFIX
  if not is_marker then return 0 end
end
