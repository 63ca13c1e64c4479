-- Precedes every script. It chooses the keys of a sale, checks that none has vanished, keeps the log of names, and
-- reads and writes reservations.
--
-- KEYS 1 to 5 are the shared keys, 6 names the shop that owns them, and 7 to 11 are this shop's separate keys.
-- ARGV[1] is this shop's identity, or empty if it is unknown.
--
--   counts        hash: the available units of each item, and the metadata fields that start with '#'
--   buyers        hash: the idempotency key of each buyer who has a reservation or a live order
--   reservations  hash: one field 'buyer:key' for each request that holds units and has no confirmed order yet
--   former        set: the buyers who may have an order that `buyers` does not show, such as one that has ended
--   names         hash: a log of everybody in `buyers` and `former`, so that a node fetches only the additions
--
-- The metadata are integers, because nodes read the whole hash as such:
--   #opens, #closes   the hours of the sale
--   #changes          grows with every change
--   #filled, #returns grow with every load, and whenever units may have come back or the hours have changed
--   #epoch            the fencing token for the orders that this cache admits
--   #from, #to        the last two consecutive epochs across which this cache has kept its reservations
--   #held             until when no order may be written, because the leases of lost data may still be valid
--   #lease:ITEM       until when nodes may reject orders for more than #ceiling:ITEM units by themselves
--   #lease:           until when they may reject orders because the sale is closed
--   #keys, #sealed    how many of the other three keys existed when #changes was #sealed
--   #revision         grows with every other change to the set of customers, and after a change that was not sealed
--
-- The log has the entries 1 to 'length', each as 'MICROSECONDS NAME …'. It is complete only while its 'version' matches
-- the counts, and otherwise the next lease rebuilds it.
local shop = ARGV[1]
local owner = shop ~= '' and redis.call('GET', KEYS[6])
-- A shop that has moved to separate keys keeps them, so that all of its nodes use the same counts.
local is_separate = shop ~= '' and owner ~= shop and (owner ~= false or redis.call('EXISTS', KEYS[7]) == 1)
local base = is_separate and 6 or 0
local counts, buyers, reservations, former, names = unpack(KEYS, base + 1, base + 5)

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

local function now_us()
  local time = redis.call('TIME')
  return time[1] * 1000000 + time[2]
end

local function now_ms() return math.floor(now_us() / 1000) end

-- Returns a text that changes whenever a customer may have been added.
local function version()
  local parts = redis.call('HMGET', counts, '#filled', '#changes', '#revision')
  return string.format('%s %s %s', parts[1] or '', parts[2] or '', parts[3] or '')
end

local stored_log = redis.call('HMGET', names, 'version', 'length')
local log = { is_complete = stored_log[1] == version(), length = tonumber(stored_log[2]) or 0 }
local NAMES_PER_ENTRY = 1000

local function append_to_log(list)
  if not log.is_complete then return end
  for first = 1, #list, NAMES_PER_ENTRY do
    log.length = log.length + 1
    local entry = table.concat(list, ' ', first, math.min(first + NAMES_PER_ENTRY - 1, #list))
    redis.call('HSET', names, log.length, integer(now_us()) .. ' ' .. entry)
  end
end

-- The script must then call `seal`.
local function restart_log()
  redis.call('DEL', names)
  log.is_complete, log.length = true, 0
  append_to_log(redis.call('HKEYS', buyers))
  append_to_log(redis.call('SMEMBERS', former))
  -- This creates the key even if there is no name yet, so that it can get its expiry.
  redis.call('HSET', names, 'length', log.length)
  redis.call('PEXPIRE', names, math.max(redis.call('PTTL', counts), 60000))
end

-- Adds the arguments from `first` to `last` to the former buyers. Returns whether any was new.
local function add_former_buyers(first, last)
  local added = {}
  for i = first, last do
    if redis.call('SADD', former, ARGV[i]) == 1 then added[#added + 1] = ARGV[i] end
  end
  append_to_log(added)
  return #added > 0
end

-- Gives all keys the expiry of the counts, and claims the shared keys if nobody owns them.
local function align_keys()
  local ttl = redis.call('PTTL', counts)
  if ttl <= 0 then return end
  for _, key in ipairs({ buyers, reservations, former, names }) do redis.call('PEXPIRE', key, ttl) end
  if shop ~= '' and not is_separate then redis.call('SET', KEYS[6], shop, 'PX', ttl) end
end

-- Ends every script that has changed the sale, or may have created or deleted a key.
local function seal(has_changed)
  local keys = count_keys()
  if keys > sale.keys or not sale.is_sealed then align_keys() end
  if not sale.is_sealed then redis.call('HINCRBY', counts, '#revision', 1) end
  local changes = integer(has_changed and sale.changes + 1 or sale.changes)
  redis.call('HSET', counts, '#changes', changes, '#sealed', changes, '#keys', keys)
  if log.is_complete then redis.call('HSET', names, 'version', version(), 'length', log.length) end
end

local function generation()
  local parts = redis.call('HMGET', counts, '#filled', '#returns')
  return (parts[1] or 0) + (parts[2] or 0)
end

-- A reservation is stored as 'SINCE BUYER ITEM QUANTITY …'. The reconciler releases it a fixed time after SINCE, so a
-- renewal moves SINCE. Further facts have the form of a line whose item starts with '#':
--   '#moved N'   SINCE has moved by N milliseconds since the units were first reserved
--   '#parked 1'  the buyer was told to retry, and the request created no order
--   '#joined 1'  a second request with the same key has arrived, and may still be in flight
--   '#wait N'    the order must not be written until N milliseconds after the units were first reserved
local function decode(text)
  local since, buyer, rest = string.match(text, '^(%S+) (%S+) (.*)$')
  local reservation = { since = tonumber(since), first = tonumber(since), wait = 0, buyer = buyer }
  local lines = {}
  for item, number in string.gmatch(rest, '(%S+) (%S+)') do
    if item == '#moved' then
      reservation.first = reservation.since - number
    elseif item == '#wait' then
      reservation.wait = tonumber(number)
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

local function encode(reservation, now)
  local moved = reservation.since - reservation.first
  local text = string.format('%.0f %s %s #moved %d', reservation.since, reservation.buyer, reservation.basket, moved)
  if reservation.first + reservation.wait > now then text = string.format('%s #wait %d', text, reservation.wait) end
  return text .. (reservation.is_parked and ' #parked 1' or '') .. (reservation.is_joined and ' #joined 1' or '')
end

