-- Fragment: reads the state of a lock, and removes holders and waiters.
--
-- Needs:   constants.lua, grant.lua
-- Defines: starts_with, read_weights, sum_weights, remove_expired_holders, read_state, remove_shared_holder,
--          remove_waiter
--
-- Invariant: a key whose holders cannot be determined counts as fully used, so nobody is admitted to it.

local function starts_with(value, prefix)
  return value and string.sub(value, 1, #prefix) == prefix
end

-- Returns the weights of the given shared holders.
local function read_weights(owners)
  if #owners == 0 then return {} end
  local weights = redis.call('HMGET', details_key, unpack(owners))
  for index, details in ipairs(weights) do
    weights[index] = tonumber(string.match(details, '^%d+'))
  end
  return weights
end

local function sum_weights(owners)
  local sum = 0
  for _, weight in ipairs(read_weights(owners)) do
    sum = sum + weight
  end
  return sum
end

-- Returns the number of removed holders. If `sum` is that of all weights, it also returns what remains of it.
--
-- It queries by rank, because ZRANGE cannot query by score on Redis 6.0, and ZRANGEBYSCORE would need another
-- permission. The batches double, so that the work is proportional to the number of expired holders.
local function remove_expired_holders(sum)
  -- `unpack` is limited by Lua's stack.
  local MAX_BATCH_SIZE = 1000
  local count = 0
  repeat
    local batch_size = math.min(count + 1, MAX_BATCH_SIZE)
    local batch = redis.call('ZRANGE', holders_key, '0', batch_size - 1, 'WITHSCORES')
    local expired = {}
    for index = 1, #batch, 2 do
      if tonumber(batch[index + 1]) <= now then expired[#expired + 1] = batch[index] end
    end
    if #expired == 0 then break end

    count = count + #expired
    if sum then sum = sum - sum_weights(expired) end
    local fields = {unpack(expired)}
    for _, owner in ipairs(expired) do
      fields[#fields + 1] = '=' .. owner
    end
    redis.call('ZREM', holders_key, unpack(expired))
    redis.call('HDEL', details_key, unpack(fields))
  until #expired < batch_size
  return count, sum
end

-- Removes the expired holders, and returns the state of the lock. If the key contains other data, the second
-- result is the type of that data.
local function read_state()
  local state = free_state()
  local value = redis.pcall('GET', lock_key)
  if not value then return state end

  state.used = LOCK_CAPACITY
  if type(value) == 'table' then return state, redis.call('TYPE', lock_key).ok end
  state.value = value
  state.remaining = redis.call('PTTL', lock_key)
  if state.remaining == NO_EXPIRY then return state, 'string without expiry' end

  local is_exclusive = not starts_with(value, MARKER_PREFIX)
  if is_exclusive then
    state.permit_total = NO_PERMITS
    return state
  end

  local stored_total, stored_sum = unpack(redis.call('HMGET', details_key, value, SUM_FIELD))
  state.permit_total = tonumber(stored_total)
  -- A marker whose details were lost blocks until it expires, because its holders may still rely on it.
  if not state.permit_total then return state end

  local count = redis.call('ZCARD', holders_key)
  local summed_count, sum = string.match(stored_sum or '', '^(%d+)|(%d+)$')
  -- store_sum explains this condition.
  local is_sum_valid = tonumber(summed_count) == count and starts_with(stored_total, '0')
  local expired_count, used = remove_expired_holders(is_sum_valid and tonumber(sum))
  state.shared_count = count - expired_count
  state.is_marker_stale = state.shared_count == 0
  if state.permit_total == NO_PERMITS then
    state.used = state.shared_count
  else
    state.used = used or sum_weights(redis.call('ZRANGE', holders_key, '0', '-1'))
    if expired_count > 0 or not is_sum_valid then store_sum(state) end
  end
  return state
end

-- Returns whether `owner` was a shared holder.
local function remove_shared_holder(state, owner)
  if state.shared_count == 0 or redis.call('ZREM', holders_key, owner) == 0 then return false end
  local weight = 1
  if state.permit_total ~= NO_PERMITS then
    weight = string.match(redis.call('HGET', details_key, owner), '^%d+')
  end
  state.used = state.used - weight
  state.shared_count = state.shared_count - 1
  state.is_marker_stale = true
  -- After the last holder, add_holder or sync_marker deletes all details.
  if state.shared_count > 0 then
    redis.call('HDEL', details_key, owner, '=' .. owner)
    local last_deadline = redis.call('ZRANGE', holders_key, '-1', '-1', 'WITHSCORES')[2]
    state.remaining = last_deadline - now
  end
  return true
end

-- Returns whether `owner` was in the queue.
local function remove_waiter(owner)
  redis.call('HDEL', entries_key, owner)
  return redis.call('ZREM', queue_key, owner) == 1
end
