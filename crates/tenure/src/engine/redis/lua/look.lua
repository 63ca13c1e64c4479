-- Reads the holders, the waiters and the record of a key.
-- KEYS: 1 the lock, 2 its queue, 3 the entries, 4 the record, 5 the shared holders, 6 their details
-- Returns {`v`, holder, remaining, waiters, record, its age, permits, shared holders} | {`n`, type}, where each shared holder is
-- four elements: owner, remaining, `<permits taken>|<number>`, value.
local kind = redis.call('TYPE', KEYS[1]).ok
if kind ~= 'string' and kind ~= 'none' then return {'n', kind} end
local holder = redis.call('GET', KEYS[1])
local left = redis.call('PTTL', KEYS[1])
if holder and left == -1 then return {'n', 'string without expiry'} end

local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local waiters = {}
for _, owner in ipairs(redis.call('ZRANGE', KEYS[2], '0', '-1')) do
  local entry = redis.call('HGET', KEYS[3], owner)
  local deadline = entry and tonumber(string.match(entry, '^(%d+)|'))
  if deadline and deadline > now then waiters[#waiters + 1] = owner end
end

local permits = holder and string.sub(holder, 1, 10) == 't1:shared:' and redis.call('HGET', KEYS[6], holder)
local sharers = {}
if permits then
  local all = redis.call('ZRANGE', KEYS[5], '0', '-1', 'WITHSCORES')
  for place = 1, #all, 2 do
    local owner, rest = all[place], all[place + 1] - now
    if rest > 0 then
      sharers[#sharers + 1] = owner
      sharers[#sharers + 1] = rest
      sharers[#sharers + 1] = redis.call('HGET', KEYS[6], owner)
      sharers[#sharers + 1] = redis.call('HGET', KEYS[6], '=' .. owner)
    end
  end
end

local note, age = redis.call('GET', KEYS[4]), 0
if note then
  local stored, record = string.match(note, '^(%d+):(.*)$')
  if stored then
    note, age = record, math.max(0, now - tonumber(stored))
  else
    note = false
  end
end
return {'v', holder, left, waiters, note, age, permits and tonumber(permits), sharers}
