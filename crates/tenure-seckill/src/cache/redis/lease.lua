-- Lets a node reject orders by itself for a moment. take.lua delays every order that the node would reject meanwhile.
--
-- ARGV from 2: the item, or nothing for the hours; the requested milliseconds; and the node's position in the log of
-- names, as 'ENTRY MICROSECONDS'.
-- Returns nothing if there is no lease. Otherwise it returns the granted milliseconds, the epoch, the item's ceiling,
-- the hours, the node's new position, and the names up to there. While more names follow, it grants 0 ms.
if not is_loaded then return false end
local PAGE_BYTES = 65536
local now, item = now_ms(), ARGV[2]
local values = redis.call('HMGET', counts, item, '#lease:' .. item, '#ceiling:' .. item)
local available, leased_until, ceiling = math.max(values[1] or 0, 0), tonumber(values[2] or 0), tonumber(values[3] or 0)
local wanted_until = now + ARGV[3]

-- If units have come back or the sale has opened, the current lease runs out, and nobody can extend it.
if item ~= '' then
  if leased_until > now and available > ceiling then return false end
elseif now < sale.opens then
  wanted_until = math.min(wanted_until, sale.opens)
elseif now < sale.closes then
  return false
end

if not log.is_complete then
  restart_log()
  seal(false)
end

-- A restart of the log or a failover gives the node's last entry another time. The node then reads all names again.
local position, stamp = string.match(ARGV[4], '^(%d+) (%d+)$')
if not position or string.match(redis.call('HGET', names, position) or '', '^%d+') ~= stamp then
  position, stamp = 0, '0'
end
position = tonumber(position)
local page, bytes = {}, 0
while position < log.length and bytes < PAGE_BYTES do
  position = position + 1
  local entry = redis.call('HGET', names, position)
  stamp, page[#page + 1] = string.match(entry, '^(%d+) (.*)$')
  bytes = bytes + #entry
end

if position < log.length then
  wanted_until = now
else
  redis.call('HSET', counts, '#lease:' .. item, integer(math.max(wanted_until, leased_until)),
    '#ceiling:' .. item, integer(available))
end
return {
  wanted_until - now, integer(sale.epoch), available, integer(sale.opens), integer(sale.closes),
  position .. ' ' .. stamp, table.concat(page, ' '),
}
