-- Reads the locks and queue entries of the keys in ARGV, by the stored format alone.
-- Returns four elements for each: the key, `holder` or `waiter`, the owner, and the first millisecond without it.
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local found = {}

local function add(key, role, owner, expires)
  for _, element in ipairs({key, role, owner, string.format('%.0f', expires)}) do found[#found + 1] = element end
end

for _, key in ipairs(ARGV) do
  local tag = string.match(key, '{(.-)}')
  local function name(part)
    return tag and 'tenure:{' .. tag .. '}:' .. part .. ':' .. key or 'tenure:{' .. key .. '}:' .. part
  end
  local value = redis.call('GET', key)
  if value then
    -- A key still exists in the millisecond of its expiry.
    local expires = now + redis.call('PTTL', key) + 1
    if string.sub(value, 1, 10) ~= 't1:shared:' then
      add(key, 'holder', string.sub(value, 4, 35), expires)
    elseif redis.call('HGET', name('holds'), value) then
      local holders = redis.call('ZRANGE', name('holders'), 0, -1, 'WITHSCORES')
      for at = 1, #holders, 2 do add(key, 'holder', holders[at], math.min(expires, holders[at + 1])) end
    end
  end
  local waiters = redis.call('HGETALL', name('entries'))
  for at = 1, #waiters, 2 do add(key, 'waiter', waiters[at], tonumber(string.match(waiters[at + 1], '^%d+'))) end
end
return found
