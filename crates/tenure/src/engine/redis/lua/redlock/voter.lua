-- Fragment: the clock and the stored state of one Redlock server. docs/internals/redlock.md has the protocol.
--
-- KEYS[1]  the voter's state: `<run ID>:<ballot floor>:<end of the quarantine>`
--
-- Needs:   nothing
-- Defines: call, now, stored_run_id (nil without a state), stored_floor, stored_quarantine_end,
--          start_quarantine, ballot_of, is_owned_by, ballot_range
--
-- Invariants:
-- * A server that may have lost its data is quarantined: it does not vote until those locks have expired.
-- * No ballot that the server may have lost with its data exceeds the ballot floor.
--
-- A lock's value starts with its owner prefix, `t1:<owner ID>:`, and ends with `:<ballot>`. TTLs are in
-- milliseconds. Ballots and all other times are in microseconds.

-- Locals are faster than globals, and every server runs every vote.
local KEYS = KEYS
local ARGV = ARGV
local call = redis.call
local sub = string.sub
local tonumber = tonumber

local time = call('TIME')
local now = time[1] * 1000000 + time[2]

local stored_run_id, floor_text, end_text = string.match(call('GET', KEYS[1]) or '', '^(.*):(%d+):(%d+)$')
local stored_floor = tonumber(floor_text or 0)
local stored_quarantine_end = tonumber(end_text or 0)

-- Stores a new state, and returns its ballot floor and the end of its quarantine.
local function start_quarantine(run_id, max_skew, quarantine_length)
  local floor = now + max_skew
  local quarantine_end = now + quarantine_length
  -- This write needs no memory. After it, a server that is out of memory lets the script continue.
  call('DEL', KEYS[1])
  call('SET', KEYS[1], run_id .. ':' .. string.format('%.0f:%.0f', floor, quarantine_end))
  return floor, quarantine_end
end

-- A ballot has at most 19 digits, so only the end of the value is searched.
local function ballot_of(value)
  return tonumber(string.match(value, ':(%d+)$', -20) or 0)
end

local function is_owned_by(value, owner_prefix)
  return type(value) == 'string' and sub(value, 1, #owner_prefix) == owner_prefix
end

-- Returns the largest ballot that the server may have forgotten, through data loss or expiry, and the largest
-- ballot that it accepts.
local function ballot_range(floor, max_skew, ballot_ttl)
  local max_accepted = now + max_skew
  return math.max(floor, max_accepted - ballot_ttl * 1000), max_accepted
end
