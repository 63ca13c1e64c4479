-- Lets a node reject orders by itself for a moment. take.lua reserves nothing that the node would reject meanwhile.
--
-- ARGV from 2: the item, or nothing for the hours; the requested milliseconds; the version of the customers' names
-- that the node has; and the most names that it wants to receive.
-- Returns nothing if there is no lease. Otherwise it returns the granted milliseconds, the epoch, the item's ceiling,
-- the hours, the version of the names, and the names with blanks between them, unless the node has them.
if not is_loaded then return false end
local now, item = now_ms(), ARGV[2]
local values = redis.call('HMGET', counts, item, '#lease:' .. item, '#ceiling:' .. item)
local available, leased_until, ceiling = math.max(values[1] or 0, 0), tonumber(values[2] or 0), tonumber(values[3] or 0)
local wanted_until, opens = now + ARGV[3], sale.opens

-- If units have come back or the sale has opened, the current lease runs out, and nobody can extend it.
local is_ending
if item ~= '' then
  is_ending = leased_until > now and available > ceiling
  if not is_ending then ceiling = available end
elseif now < opens then
  wanted_until = math.min(wanted_until, opens)
elseif now < sale.closes then
  is_ending, opens = true, leased_until
end
if is_ending then wanted_until = math.min(wanted_until, leased_until) end
if wanted_until <= now then return false end

if not sale.is_sealed then seal(false) end
-- A buyer can join the customers whom this lease concerns only by changing one of these.
local revision = redis.call('HGET', counts, '#revision') or 0
local phase = now < sale.opens and 'upcoming' or now < sale.closes and 'open' or 'over'
local version = string.format('%.0f %s %d %s', generation(), revision, available, phase)
local names = false
if version ~= ARGV[4] then
  if redis.call('HLEN', buyers) + redis.call('SCARD', former) > tonumber(ARGV[5]) then return false end
  names = table.concat(redis.call('HKEYS', buyers), ' ') .. ' ' .. table.concat(redis.call('SMEMBERS', former), ' ')
end
redis.call('HSET', counts, '#lease:' .. item, integer(math.max(wanted_until, leased_until)),
  '#ceiling:' .. item, integer(ceiling))
return { wanted_until - now, integer(sale.epoch), ceiling, integer(opens), integer(sale.closes), version, names }
