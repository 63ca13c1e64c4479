-- Renews an owner's lock, or refreshes its queue entry.
--
-- KEYS     as in common/grant.lua
-- ARGV[1]  the owner prefix
-- ARGV[2]  the TTL
-- ARGV[3]  the TTL of the queue entry
--
-- Reply, one of:
--   {RENEWED, remaining TTL}
--   {BLOCKED, waiters ahead, remaining time, a holder's value}
--   {LOST}              the owner neither holds the lock nor waits for it
--   {NOT_A_LOCK, type}  the key contains other data
--
-- Needs:   common/constants.lua
-- Defines: owner_prefix, ttl, lock_value
--
-- Invariant: a renewal never shortens a lock, and never restores one that has expired.
--
-- This first part handles an exclusive holder, before any function is created. The script continues in either
-- renew_shared_or_queued.lua or renew_migrating.lua.
local owner_prefix = ARGV[1]
local ttl = tonumber(ARGV[2])
local lock_value = redis.pcall('GET', KEYS[1])

if type(lock_value) == 'string' and string.find(lock_value, owner_prefix, 1, true) == 1 then
  local remaining = redis.call('PTTL', KEYS[1])
  if remaining >= ttl then return {RENEWED, remaining} end
  redis.call('PEXPIRE', KEYS[1], ARGV[2])
  return {RENEWED, ttl}
end
