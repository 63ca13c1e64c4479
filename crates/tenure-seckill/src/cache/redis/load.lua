-- Replaces a sale, unless it has changed. Even a sale that has changed takes over the customers and a newer epoch.
--
-- ARGV from 2: the change count that was seen or nothing, the keys' TTL in milliseconds, the epoch or nothing, for how
-- many milliseconds an unknown sale delays its orders, and the database's previous epoch or nothing. Three lists
-- follow, each after its length: fields and values of the counts, buyers and their keys, and all customers.
-- Returns 1 if the sale was replaced.
local epoch = math.max(sale.epoch, tonumber(ARGV[4]) or 0)
local last_count = 7 + tonumber(ARGV[7])
local last_buyer = last_count + 1 + tonumber(ARGV[last_count + 1])
local is_outdated = is_loaded and (tonumber(ARGV[4]) or epoch) < epoch
local is_replaced = (is_loaded and stored[3] or '') == ARGV[2] and not is_outdated
if not is_replaced and not is_loaded then return 0 end

if is_replaced then
  -- The leases stay, because the nodes still rely on them.
  for _, name in ipairs(redis.call('HKEYS', counts)) do
    if string.sub(name, 1, 1) ~= '#' then redis.call('HDEL', counts, name) end
  end
  redis.call('DEL', buyers, reservations)
  for i = 8, last_count, 2 do redis.call('HSET', counts, ARGV[i], ARGV[i + 1]) end
  for i = last_count + 2, last_buyer, 2 do redis.call('HSET', buyers, ARGV[i], ARGV[i + 1]) end
  redis.call('HSET', counts, '#filled', integer(now_us()))
  if not is_loaded then
    epoch = tonumber(ARGV[4]) or 0
    redis.call('HSET', counts, '#held', integer(now_ms() + ARGV[5]))
  end
  redis.call('PEXPIRE', counts, ARGV[3])
  log.is_complete = false
elseif tonumber(ARGV[6]) == sale.epoch then
  redis.call('HSET', counts, '#from', ARGV[6], '#to', integer(epoch))
end
add_former_buyers(last_buyer + 2, #ARGV)
if is_replaced then restart_log() end
redis.call('HSET', counts, '#epoch', integer(epoch))
redis.call('HINCRBY', counts, '#revision', 1)
align_keys()
seal(true)
return is_replaced and 1 or 0
