-- Ends or extends a batch of reservations.
--
-- ARGV[2] is for how many milliseconds a reservation can be renewed. Three values follow for each reservation: its
-- field, an action, and a number of milliseconds.
--   settle   The order exists, so the units stay deducted.
--   release  The units go back on sale. If the number is positive, the reservation must still be at least that old.
--   renew    The reservation counts as made that long from now.
--   park     Like renew, and the request that made the reservation is not in flight any more.
-- Returns 1 for each reservation that was changed, and otherwise 0.
if not is_loaded then return {} end
local now = now_ms()

local function release(name, reservation, min_age)
  if min_age > 0 and now - reservation.since < min_age then return 0 end
  redis.call('HDEL', reservations, name)
  -- The buyer may have a newer reservation by now.
  local key = redis.call('HGET', buyers, reservation.buyer)
  if key and field(reservation.buyer, key) == name then redis.call('HDEL', buyers, reservation.buyer) end
  for item, quantity in string.gmatch(reservation.basket, '(%S+) (%S+)') do
    redis.call('HINCRBY', counts, item, quantity)
  end
  redis.call('HINCRBY', counts, '#returns', 1)
  return 1
end

local function renew(name, reservation, shift)
  -- The other request needs the reservation for its whole timeout.
  if reservation.is_joined then shift = math.max(shift, 0) end
  if now - reservation.first <= tonumber(ARGV[2]) then reservation.since = now + shift end
  redis.call('HSET', reservations, name, encode(reservation, now))
  return 1
end

local replies, has_changed = {}, false
for i = 3, #ARGV, 3 do
  local name, action, reply = ARGV[i], ARGV[i + 1], 0
  local text = action ~= 'settle' and redis.call('HGET', reservations, name)
  if action == 'settle' then
    reply = redis.call('HDEL', reservations, name)
    has_changed = has_changed or reply == 1
  elseif text and action == 'release' then
    reply = release(name, decode(text), tonumber(ARGV[i + 2]))
    has_changed = has_changed or reply == 1
  elseif text then
    local reservation = decode(text)
    reservation.is_parked = reservation.is_parked or (action == 'park' and not reservation.is_joined)
    reply = renew(name, reservation, tonumber(ARGV[i + 2]))
  end
  replies[#replies + 1] = reply
end
if has_changed then seal(true) end
return replies
