-- Votes on a batch of bids, each separately.
--
-- KEYS[1]    the voter's state
-- KEYS[2..]  for each bid: the lock, and the key of its last ballot
-- ARGV[1]    the tolerated clock skew
-- ARGV[2]    the TTL of a last ballot
-- ARGV[3]    the length of a quarantine
-- ARGV[4..]  for each bid: the ballot, the TTL (KEEP_TTL if the owner must already hold the lock), the value
-- last ARGV  the server's run ID. The client passes it, because some services do not allow INFO in scripts.
--
-- Reply: {the server's clock, the time since the end of its quarantine, a vote for each bid...}, where a vote
-- is one of:
--   YES
--   {HELD, remaining TTL, the holder's value}, with 0 and '' if a KEEP_TTL bid finds no lock
--   {BALLOT_TOO_OLD, the ballot to exceed}
--   {BALLOT_TOO_FAR_AHEAD}
--   {QUARANTINED, remaining milliseconds}
--   {NOT_A_LOCK, type}
--
-- Needs: voter.lua
--
-- Invariants:
-- * A bid never replaces another owner's lock.
-- * The accepted ballots of a key increase, and are never ahead of the clock by more than the tolerated skew.
-- * A duplicate of the bid that holds the lock gets YES again, and changes nothing.
local YES = 1
local HELD = 'held'
local BALLOT_TOO_OLD = 'old'
local BALLOT_TOO_FAR_AHEAD = 'far'
local QUARANTINED = 'silent'
local NOT_A_LOCK = 'no lock'
local KEEP_TTL = '0'

local max_skew = tonumber(ARGV[1])
local ballot_ttl = ARGV[2]
local quarantine_length = ARGV[3]
local run_id = ARGV[#ARGV]

local floor = stored_floor
local quarantine_end = stored_quarantine_end
if not stored_run_id then
  -- The server was flushed. The new state includes the run ID, or the next handshake would start over.
  floor, quarantine_end = start_quarantine(run_id, max_skew, quarantine_length)
end
local max_forgotten, max_accepted = ballot_range(floor, max_skew, ballot_ttl)

local function vote(lock_key, ballot_key, ballot_text, ttl, value)
  local OWNER_PREFIX_LENGTH = 36
  local NO_EXPIRY = -1
  local ballot = tonumber(ballot_text)
  local must_hold = ttl == KEEP_TTL

  -- Most locks are free and most ballots are new. The fast path writes first, and reverts if the ballot is
  -- old.
  local is_in_range = ballot > max_forgotten and ballot <= max_accepted
  if is_in_range and not must_hold and call('SET', lock_key, value, 'NX', 'PX', ttl) then
    local last_ballot = call('SET', ballot_key, ballot_text, 'PX', ballot_ttl, 'GET')
    if not last_ballot or tonumber(last_ballot) < ballot then return YES end
    call('DEL', lock_key)
    call('SET', ballot_key, last_ballot, 'PX', ballot_ttl)
    return {BALLOT_TOO_OLD, tonumber(last_ballot)}
  end

  local lock_value, last_ballot = unpack(call('MGET', lock_key, ballot_key))
  local is_holder = is_owned_by(lock_value, sub(value, 1, OWNER_PREFIX_LENGTH))
  if lock_value and not is_holder then
    local remaining = call('PTTL', lock_key)
    if remaining == NO_EXPIRY then return {NOT_A_LOCK, 'string without expiry'} end
    return {HELD, remaining, lock_value}
  end
  if must_hold and not is_holder then return {HELD, 0, ''} end

  local ballot_to_exceed = math.max(tonumber(last_ballot or 0), max_forgotten)
  local is_duplicate = is_holder and ballot_of(lock_value) == ballot
  if is_duplicate then return YES end
  if ballot <= ballot_to_exceed then return {BALLOT_TOO_OLD, ballot_to_exceed} end
  if ballot > max_accepted then return {BALLOT_TOO_FAR_AHEAD} end

  if must_hold then
    call('SET', lock_key, value, 'KEEPTTL')
  elseif is_holder then
    call('SET', lock_key, value, 'PX', ttl)
  elseif not call('SET', lock_key, value, 'NX', 'PX', ttl) then
    -- MGET reports a key of another type as missing.
    return {NOT_A_LOCK, call('TYPE', lock_key).ok}
  end
  call('SET', ballot_key, ballot_text, 'PX', ballot_ttl)
  return YES
end

local reply = {now, now - quarantine_end}
local bid_count = (#KEYS - 1) / 2
for index = 1, bid_count do
  if now < quarantine_end then
    reply[index + 2] = {QUARANTINED, math.ceil((quarantine_end - now) / 1000)}
  else
    local key = index * 2
    local argument = index * 3 + 1
    reply[index + 2] = vote(KEYS[key], KEYS[key + 1], ARGV[argument], ARGV[argument + 1], ARGV[argument + 2])
  end
end
return reply
