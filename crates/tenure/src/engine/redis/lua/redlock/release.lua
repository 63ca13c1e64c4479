-- Releases a batch of locks, and sends their waiters a hint. The script continues in release_ballots.lua.
--
-- KEYS[1]    the voter's state
-- KEYS[2..]  for each lock: the lock, and the key of its last ballot
-- ARGV[1]    the tolerated clock skew
-- ARGV[2]    the TTL of a last ballot
-- ARGV[3..]  for each lock: the owner prefix, the ballot of the bid to undo (ANY_BALLOT for a release), and
--            the owner's final ballot, which is the largest that may still be in flight
-- next ARGV  the prefix of the locks' reservations
-- last ARGV  the prefix of the locks' channels, or empty to send no hints
--
-- Reply: for each lock, 1 if it was deleted and otherwise 0, or {that number, subscribers, reserved
-- microseconds} if a hint was sent. If the server rejected a hint, the text of its error follows.
--
-- Needs:   nothing
-- Defines: lock_count, stored (the value and the last ballot of each lock, before the release), reply
--
-- Invariants:
-- * Only the owner's lock is deleted, and the undo of a bid never deletes the lock of a later bid.
-- * Hints are optional, so their errors never fail the release.
local ANY_BALLOT = '0'

-- Locals are faster than globals in the loops.
local KEYS = KEYS
local ARGV = ARGV
local sub = string.sub

local lock_count = (#KEYS - 1) / 2
-- The handshake loads the script by calling it without locks.
if lock_count == 0 then return {} end
local reservation_prefix = ARGV[#ARGV - 1]
local channel_prefix = ARGV[#ARGV]

-- One command reads all locks and one deletes them, because a command costs more than a key.
local stored = redis.call('MGET', unpack(KEYS, 2))
local reply = {}
local to_delete = {}
local channels = {}
local are_ballots_recorded = true
for index = 1, lock_count do
  local lock_key = KEYS[index * 2]
  local lock_value = stored[index * 2 - 1]
  local last_ballot = stored[index * 2]
  local owner_prefix = ARGV[index * 3]
  local undone_ballot = ARGV[index * 3 + 1]
  local final_ballot = ARGV[index * 3 + 2]

  local is_released = lock_value and sub(lock_value, 1, #owner_prefix) == owner_prefix
  if is_released and undone_ballot ~= ANY_BALLOT then
    -- This must match ballot_of in voter.lua.
    local held_ballot = tonumber(string.match(lock_value, ':(%d+)$', -20) or 0)
    is_released = held_ballot <= tonumber(undone_ballot)
  end
  if is_released then to_delete[#to_delete + 1] = lock_key end
  reply[index] = is_released and 1 or 0
  channels[index] = channel_prefix .. lock_key
  if last_ballot ~= final_ballot then are_ballots_recorded = false end
end
if #to_delete > 0 then redis.call('DEL', unpack(to_delete)) end

if channel_prefix ~= '' then
  local channels_and_counts = redis.pcall('PUBSUB', 'NUMSUB', unpack(channels))
  local hint_error = channels_and_counts.err
  for index = 1, #channels_and_counts / 2 do
    local subscribers = channels_and_counts[index * 2]
    if subscribers > 0 then
      local is_free = reply[index] == 1 or not stored[index * 2 - 1]
      local is_undo = ARGV[index * 3 + 1] ~= ANY_BALLOT
      local final_ballot = ARGV[index * 3 + 2]
      -- An undo is not announced, or waiters would keep waking each other.
      if is_free and not is_undo then
        local hint = final_ballot .. ':' .. subscribers
        -- This key is not declared, so that a release needs no permission for it, and pays for it only if
        -- there are waiters. A server that rejects the access has no reservations.
        local reservation_key = reservation_prefix .. KEYS[index * 2]
        local reserved = tonumber(redis.pcall('GET', reservation_key))
        if reserved then
          redis.pcall('DEL', reservation_key)
          hint = hint .. ':' .. reserved
        end
        local result = redis.pcall('PUBLISH', channels[index], hint)
        if type(result) == 'table' then
          hint_error = result.err
        else
          reply[index] = {reply[index], subscribers, reserved or 0}
        end
      end
    end
  end
  if hint_error then reply[#reply + 1] = hint_error end
end

-- This is the usual case, which needs neither the clock nor the voter's state.
if are_ballots_recorded then return reply end
