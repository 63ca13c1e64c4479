-- Precedes every script. It chooses the keys of a sale, checks that none has vanished, and reads and writes
-- reservations.
--
-- KEYS 1 to 4 are the shared keys, 5 names the shop that owns them, and 6 to 9 are this shop's separate keys.
-- ARGV[1] is this shop's identity, or empty if it is unknown.
--
--   counts        hash: the available units of each item, and the metadata fields that start with '#'
--   buyers        hash: the idempotency key of each buyer who has a reservation or a live order
--   reservations  hash: one field 'buyer:key' for each request that holds units and has no confirmed order yet
--   former        set: the buyers who may have an order that `buyers` does not show, such as one that has ended
--
-- The metadata are integers, because released nodes read the whole hash as such:
--   #opens, #closes   the hours of the sale
--   #changes          grows with every change
--   #filled, #returns grow with every load, and whenever units may have come back or the hours have changed
--   #epoch            the fencing token for the orders that this cache admits
--   #held             until when no unit may be reserved, because the leases of lost data may still be valid
--   #lease:ITEM       until when nodes may reject orders for more than #ceiling:ITEM units by themselves
--   #lease:           until when they may reject orders because the sale is closed
--   #keys, #sealed    how many of the other three keys existed when #changes was #sealed
--   #revision         grows with every other change to the set of customers, and after each change by a released node
local shop = ARGV[1]
local owner = shop ~= '' and redis.call('GET', KEYS[5])
-- A shop that has moved to separate keys keeps them, so that all of its nodes use the same counts.
local is_separate = shop ~= '' and owner ~= shop and (owner ~= false or redis.call('EXISTS', KEYS[6]) == 1)
local base = is_separate and 5 or 0
local counts, buyers, reservations, former = KEYS[base + 1], KEYS[base + 2], KEYS[base + 3], KEYS[base + 4]

local stored = redis.call('HMGET', counts, '#opens', '#closes', '#changes', '#sealed', '#keys', '#epoch', '#held',
  '#lease:')
local sale = {
  opens = tonumber(stored[1]), closes = tonumber(stored[2]), changes = tonumber(stored[3]) or 0,
  is_sealed = stored[3] == stored[4], keys = tonumber(stored[5]) or 0, epoch = tonumber(stored[6]) or 0,
  held_until = tonumber(stored[7]) or 0, closed_until = tonumber(stored[8]) or 0,
}

local function count_keys() return redis.call('EXISTS', buyers, reservations, former) end

-- The rest of a sale that has lost a key would give wrong answers, so it counts as lost too.
local is_loaded = sale.opens ~= nil and not (sale.is_sealed and count_keys() < sale.keys)
if not is_loaded and stored[3] then redis.call('DEL', counts) end

local function integer(number) return string.format('%.0f', number) end

-- Gives all keys the expiry of the counts, and claims the shared keys if nobody owns them.
local function align_keys()
  local ttl = redis.call('PTTL', counts)
  if ttl <= 0 then return end
  for _, key in ipairs({ buyers, reservations, former }) do redis.call('PEXPIRE', key, ttl) end
  if shop ~= '' and not is_separate then redis.call('SET', KEYS[5], shop, 'PX', ttl) end
end

-- Ends every script that has changed the sale, or may have created or deleted a key.
local function seal(has_changed)
  local keys = count_keys()
  if keys > sale.keys or not sale.is_sealed then align_keys() end
  if not sale.is_sealed then redis.call('HINCRBY', counts, '#revision', 1) end
  local changes = integer(has_changed and sale.changes + 1 or sale.changes)
  redis.call('HSET', counts, '#changes', changes, '#sealed', changes, '#keys', keys)
end

local function generation()
  local parts = redis.call('HMGET', counts, '#filled', '#returns')
  return (parts[1] or 0) + (parts[2] or 0)
end

local function now_ms()
  local time = redis.call('TIME')
  return time[1] * 1000 + math.floor(time[2] / 1000)
end

-- A reservation is stored as 'SINCE BUYER ITEM QUANTITY …'. The reconciler of every version releases it a fixed time
-- after SINCE, so a renewal moves SINCE. Further facts have the form of a line whose item starts with '#', which
-- version 0.1.0 adds to an unused field when it releases the reservation:
--   '#moved N'   SINCE has moved by N milliseconds since the units were first reserved
--   '#parked 1'  the buyer was told to retry, and the request created no order
--   '#joined 1'  a second request with the same key has arrived, and may still be in flight
local function decode(text)
  local since, buyer, rest = string.match(text, '^(%S+) (%S+) (.*)$')
  local reservation = { since = tonumber(since), first = tonumber(since), buyer = buyer }
  local lines = {}
  for item, number in string.gmatch(rest, '(%S+) (%S+)') do
    if item == '#moved' then
      reservation.first = reservation.since - number
    elseif item == '#parked' then
      reservation.is_parked = true
    elseif item == '#joined' then
      reservation.is_joined = true
    else
      lines[#lines + 1] = item .. ' ' .. number
    end
  end
  reservation.basket = table.concat(lines, ' ')
  return reservation
end

-- Returns the field of a reservation. A colon in the buyer becomes a blank, which no name contains.
local function field(buyer, key)
  if string.find(buyer, ':', 1, true) then buyer = string.gsub(buyer, ':', ' ') end
  return buyer .. ':' .. key
end

local function encode(reservation)
  local moved = reservation.since - reservation.first
  local text = string.format('%.0f %s %s #moved %d', reservation.since, reservation.buyer, reservation.basket, moved)
  return text .. (reservation.is_parked and ' #parked 1' or '') .. (reservation.is_joined and ' #joined 1' or '')
end

