-- Shortens a quarantine, after the client has established a minimum age for all grants that may have been
-- lost.
--
-- KEYS[1]  the voter's state
-- ARGV[1]  the state that the client saw
-- ARGV[2]  the minimum age, which exceeds the clock if nothing was ever granted
-- ARGV[3]  the length of a quarantine
-- ARGV[4]  the tolerated clock skew
--
-- Reply: always 1.
--
-- Needs: voter.lua
--
-- Invariant: only the quarantine that the client saw is changed, and it never becomes longer.
local expected_state = ARGV[1]
local min_age = tonumber(ARGV[2])
local quarantine_length = tonumber(ARGV[3])
local max_skew = tonumber(ARGV[4])

if call('GET', KEYS[1]) ~= expected_state then return 1 end

local floor = 0
local quarantine_end = 0
if min_age < now then
  local latest_grant = now - min_age
  -- A ballot may have been ahead of its voter's clock, and that clock may have been ahead of this one.
  local max_ballot_lead = 2 * max_skew
  -- The age says nothing about a grant whose voters were all replaced. Its lock has expired, but its ballot
  -- may still be ahead of the clock.
  local max_replaced_ballot = now - quarantine_length / 2 + max_skew
  floor = math.min(stored_floor, math.max(latest_grant + max_ballot_lead, max_replaced_ballot))
  local safe_from = latest_grant + math.max(quarantine_length, max_ballot_lead)
  -- Clients ignore the votes on requests that were sent before the end, so it must not be dated back.
  quarantine_end = math.min(stored_quarantine_end, math.max(safe_from, now))
end
call('SET', KEYS[1], stored_run_id .. ':' .. string.format('%.0f:%.0f', floor, quarantine_end))
return 1
