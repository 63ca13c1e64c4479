-- Functions for scripts that read the holders, after `common.lua`.

local function starts_with(value, prefix)
  return value and string.sub(value, 1, #prefix) == prefix
end

local function leave(owner)
  redis.call('HDEL', KEYS[3], owner)
  return redis.call('ZREM', KEYS[2], owner) == 1
end

-- The permits that are taken: as many as their holders have now, in the order of their ends.
local function takes()
  local owners = redis.call('ZRANGE', holders, '0', '-1')
  if not owners[1] then return owners, owners end
  local all = redis.call('HMGET', holds, unpack(owners))
  for place, one in ipairs(all) do all[place] = tonumber(string.match(one, '^%d+')) end
  return owners, all
end

-- The expired holders, 1000 at most. On Redis 6.0 the right to ZRANGE does not allow a query by score.
local function ended()
  local over, found = {}, redis.call('ZRANGE', holders, '0', '0', 'WITHSCORES')
  if not found[1] or tonumber(found[2]) > now then return over end
  found = redis.call('ZRANGE', holders, '0', '999', 'WITHSCORES')
  for place = 1, #found, 2 do
    if tonumber(found[place + 1]) <= now then over[#over + 1] = found[place] end
  end
  return over
end

-- Reads the holders, and removes the expired ones, so each costs only once.
-- Returns the type of the key if it is not a lock.
local function survey()
  holder = redis.pcall('GET', lock)
  if type(holder) == 'table' then
    taken = WHOLE
    return redis.call('TYPE', lock).ok
  end
  if not holder then return nil end
  left = redis.call('PTTL', lock)
  if left == -1 then
    taken = WHOLE
    return 'string without expiry'
  end
  local is_marker = starts_with(holder, 't1:shared:')
  permits = is_marker and tonumber(redis.call('HGET', holds, holder)) or nil
  if not permits then
    -- An exclusive holder, or a marker whose set is lost. That marker still blocks, since holders may rely on it.
    if not is_marker then permits = 0 end
    taken = WHOLE
    return nil
  end
  repeat
    local over = ended()
    if over[1] then
      redis.call('ZREM', holders, unpack(over))
      for place = 1, #over do over[#over + 1] = '=' .. over[place] end
      redis.call('HDEL', holds, unpack(over))
    end
  until #over < 2000
  inside = redis.call('ZCARD', holders)
  taken, stale = inside, inside == 0
  if permits > 0 then
    taken = 0
    for _, take in ipairs(select(2, takes())) do taken = taken + take end
  end
  return nil
end

-- Removes a shared holder. Returns whether it was one.
local function take_out(owner)
  if inside == 0 or redis.call('ZREM', holders, owner) == 0 then return false end
  local take = permits == 0 and 1 or string.match(redis.call('HGET', holds, owner), '^%d+')
  taken, inside, stale = taken - take, inside - 1, true
  if inside > 0 then
    redis.call('HDEL', holds, owner, '=' .. owner)
    -- That hold may have been the longest.
    left = redis.call('ZRANGE', holders, '-1', '-1', 'WITHSCORES')[2] - now
  end
  return true
end

