-- Ends release.lua, with the same inputs and reply. It records each owner's final ballot, so that the server
-- rejects a bid that arrives after its release.
--
-- Needs: release.lua, voter.lua
--
-- Invariant: the last ballot of a key never decreases.
local max_skew = tonumber(ARGV[1])
local ballot_ttl = ARGV[2]
-- The floor is no substitute for a record, because it falls if the quarantine is shortened.
local NO_FLOOR = 0
local max_expired, max_accepted = ballot_range(NO_FLOOR, max_skew, ballot_ttl)

-- A batch may contain a key twice, so the ballots that this loop writes take precedence over `stored`.
local written = {}
for index = 1, lock_count do
  local ballot_key = KEYS[index * 2 + 1]
  local final_ballot = ARGV[index * 3 + 2]
  local last_ballot = written[ballot_key] or stored[index * 2]
  if last_ballot ~= final_ballot then
    local ballot = tonumber(final_ballot)
    -- Servers with faster clocks may have granted a ballot that this one will accept only later. Its record
    -- blocks the key here until then, so the lead is bounded, and a bid that has lost gets none.
    local is_undo = ARGV[index * 3 + 1] ~= ANY_BALLOT
    local max_recorded = is_undo and max_accepted or max_accepted + max_skew
    local is_in_range = ballot > max_expired and ballot <= max_recorded
    if is_in_range and ballot > tonumber(last_ballot or 0) then
      -- A server that is out of memory cannot record the ballot, but it rejects a late bid too. Forcing the
      -- write would let every failed attempt add a key beyond the memory limit.
      local result = redis.pcall('SET', ballot_key, final_ballot, 'PX', ballot_ttl)
      if result.err and not string.find(result.err, 'OOM ', 1, true) then return result end
      written[ballot_key] = final_ballot
    end
  end
end
return reply
