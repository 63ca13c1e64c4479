-- Renews a batch of locks.
--
-- KEYS[1]    the voter's state
-- KEYS[2..]  the locks
-- ARGV       for each lock: the owner prefix, the smallest ballot that matches (0 for any), and the TTL
--
-- Reply: {the time since the end of the quarantine, for each lock its remaining TTL or NOT_HELD...}. A flushed
-- or quarantined server replies {}.
--
-- Needs: voter.lua
--
-- Invariant: a renewal never creates or shortens a lock.
local NOT_HELD = 0

local lock_count = #KEYS - 1
-- The handshake loads the script by calling it without locks.
if lock_count == 0 then return {} end
if not stored_run_id or now < stored_quarantine_end then return {} end

local lock_values = call('MGET', unpack(KEYS, 2))
local reply = {now - stored_quarantine_end}
for index = 1, lock_count do
  local lock_key = KEYS[index + 1]
  local lock_value = lock_values[index]
  local owner_prefix = ARGV[index * 3 - 2]
  local min_ballot = ARGV[index * 3 - 1]
  local ttl = ARGV[index * 3]

  if is_owned_by(lock_value, owner_prefix) and ballot_of(lock_value) >= tonumber(min_ballot) then
    local remaining = call('PTTL', lock_key)
    if remaining < tonumber(ttl) then
      call('PEXPIRE', lock_key, ttl)
      remaining = tonumber(ttl)
    end
    reply[index + 1] = remaining
  else
    reply[index + 1] = NOT_HELD
  end
end
return reply
