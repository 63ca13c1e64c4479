-- Reserves units for a batch of requests, in their order. The writes of the whole batch are combined.
--
-- ARGV[2] is for how many milliseconds a reservation can be renewed. Four values follow for each request: the buyer,
-- the idempotency key, the basket as 'ITEM QUANTITY …', and 1 if the key must be checked for a former buyer.
-- Returns nothing if the sale is unknown, and otherwise 'OUTCOME [DETAIL …]' for each request, and then the epoch.
if not is_loaded then return {} end
local now = now_ms()
local stamp = integer(now) .. ' '

local closed = (now < sale.opens or now >= sale.closes)
  and string.format('closed #opens=%.0f #closes=%.0f', sale.opens, sale.closes)

local available, stored_available, leases, parsed_baskets = {}, {}, {}, {}
-- The arguments of the two HSETs, their number, and each buyer's position in them.
local new_buyers, new_reservations, written, stored_in_batch = {}, {}, 0, {}
local new_customers = {}

local function lines_of(basket)
  local lines = parsed_baskets[basket]
  if lines then return lines end
  lines = {}
  for item, quantity in string.gmatch(basket, '(%S+) (%S+)') do
    if not available[item] then
      local values = redis.call('HMGET', counts, item, '#lease:' .. item, '#ceiling:' .. item)
      available[item] = tonumber(values[1] or 0)
      stored_available[item] = available[item]
      if values[2] then leases[item] = { ends = tonumber(values[2]), ceiling = tonumber(values[3]) } end
    end
    lines[#lines + 1] = { item, tonumber(quantity) }
  end
  parsed_baskets[basket] = lines
  return lines
end

local function add(basket, sign)
  local lines = lines_of(basket)
  for i = 1, #lines do available[lines[i][1]] = available[lines[i][1]] + sign * lines[i][2] end
end

-- Deducts a basket, or returns the rejection that names its first short item.
local function deduct(basket)
  local lines = lines_of(basket)
  for i = 1, #lines do
    local item = lines[i][1]
    if available[item] < lines[i][2] then return string.format('sold-out %s=%d', item, available[item]) end
  end
  add(basket, -1)
end

-- Returns until when a node may reject a request for this basket from a buyer whose name it does not have yet.
local function rejected_until(basket)
  local ends = math.max(now, sale.held_until, sale.closed_until)
  for _, line in ipairs(lines_of(basket)) do
    local lease = leases[line[1]]
    if lease and lease.ceiling < line[2] then ends = math.max(ends, lease.ends) end
  end
  return ends
end

-- Returns the detail that delays the order of a reservation.
local function wait_of(reservation)
  local wait = reservation.first + reservation.wait - now
  return wait > 0 and string.format(' #wait=%d', wait) or ''
end

local function store(buyer, key, text)
  written = written + 2
  stored_in_batch[buyer] = written
  new_buyers[written - 1], new_buyers[written] = buyer, key
  new_reservations[written - 1], new_reservations[written] = field(buyer, key), text
end

-- Returns the detail that tells a request how much of its time is used up, if the reservation cannot be renewed.
local function renew(reservation)
  if now - reservation.first <= tonumber(ARGV[2]) then reservation.since = now end
  return now > reservation.since and string.format(' #age=%d', now - reservation.since) or ''
end

-- A buyer who was told to retry keeps the place, even with another key or basket.
local function resume(reservation, key, stored_key, basket)
  if basket ~= reservation.basket then
    add(reservation.basket, 1)
    local rejection = deduct(basket)
    if rejection then
      add(reservation.basket, -1)
      return rejection .. ' may-have-order'
    end
    redis.call('HINCRBY', counts, '#returns', 1)
    reservation.wait = rejected_until(basket) - reservation.first
  end
  if key ~= stored_key then redis.call('HDEL', reservations, field(reservation.buyer, stored_key)) end
  reservation.basket, reservation.is_parked, reservation.is_joined = basket, false, false
  local age = renew(reservation)
  store(reservation.buyer, key, encode(reservation, now))
  return (key == stored_key and 'held' or 'held taken-over') .. age .. wait_of(reservation)
end

-- Only an identical request may use a reservation that is in flight. Returns the reply, and the reservation's new text
-- if it has changed.
local function join(reservation, key, stored_key, basket)
  if key ~= stored_key or basket ~= reservation.basket then return 'already in-flight' end
  reservation.is_joined = true
  local age = renew(reservation)
  return 'again in-flight' .. age .. wait_of(reservation), encode(reservation, now)
end

local has_former_buyers
local function is_former(buyer)
  if has_former_buyers == nil then has_former_buyers = redis.call('EXISTS', former) == 1 end
  return has_former_buyers and redis.call('SISMEMBER', former, buyer) == 1
end

local function take_again(buyer, key, stored_key, basket, must_check)
  local text = redis.call('HGET', reservations, field(buyer, stored_key))
  if not text then return key == stored_key and 'again' or 'already' end
  if must_check and key ~= stored_key and is_former(buyer) then return 'already check-key' end
  local reservation = decode(text)
  if reservation.is_parked then return resume(reservation, key, stored_key, basket) end
  local reply, joined = join(reservation, key, stored_key, basket)
  if joined then redis.call('HSET', reservations, field(buyer, key), joined) end
  return reply
end

local function take(buyer, key, stored_key, basket, must_check)
  local position = stored_in_batch[buyer]
  if position then
    local reply, joined = join(decode(new_reservations[position]), key, new_buyers[position], basket)
    new_reservations[position] = joined or new_reservations[position]
    return reply
  end
  if stored_key and (not closed or stored_key == key) then
    return take_again(buyer, key, stored_key, basket, must_check)
  end
  local may_have_order = stored_key or is_former(buyer)
  -- A repeat of an order that has ended must reserve nothing, and only the database knows its key.
  if may_have_order and must_check then return 'already check-key' end
  local rejection = closed or deduct(basket)
  if rejection then return may_have_order and rejection .. ' may-have-order' or rejection end
  if not may_have_order then new_customers[#new_customers + 1] = buyer end
  local wait = rejected_until(basket) - now
  store(buyer, key, stamp .. buyer .. ' ' .. basket .. (wait > 0 and string.format(' #wait %d', wait) or ''))
  return wait > 0 and string.format('held #wait=%d', wait) or 'held'
end

local requesters = {}
for i = 3, #ARGV, 4 do requesters[#requesters + 1] = ARGV[i] end
local stored_keys = redis.call('HMGET', buyers, unpack(requesters))
local replies = {}
for n, buyer in ipairs(requesters) do
  replies[n] = take(buyer, ARGV[4 * n], stored_keys[n], ARGV[4 * n + 1], ARGV[4 * n + 2] == '1')
end

if written > 0 then
  redis.call('HSET', buyers, unpack(new_buyers))
  redis.call('HSET', reservations, unpack(new_reservations))
  for item, units in pairs(available) do
    if units ~= stored_available[item] then redis.call('HSET', counts, item, integer(units)) end
  end
  append_to_log(new_customers)
  seal(true)
end
replies[#replies + 1] = integer(sale.epoch)
return replies
