-- Fragment: reads the state of a lock, and removes holders and waiters.
--
-- Needs:   constants.lua, grant.lua
-- Defines: starts_with, read_weights, remove_expired_holders, read_state, remove_shared_holder, remove_waiter
--
-- Invariant: a key whose holders cannot be determined counts as fully used, so nobody is admitted to it.

local function starts_with(value, prefix)
  return value and string.sub(value, 1, #prefix) == prefix
end

-- Returns the weights of the shared holders and their owner IDs, both ordered by deadline.
local function read_weights()
  local owners = redis.call('ZRANGE', holders_key, '0', '-1')
  if #owners == 0 then return {}, owners end
  local weights = redis.call('HMGET', details_key, unpack(owners))
  for index, details in ipairs(weights) do
    weights[index] = tonumber(string.match(details, '^%d+'))
  end
  return weights, owners
end

-- Works in batches, because `unpack` is limited by Lua's stack. It queries by rank, because ZRANGE cannot
-- query by score on Redis 6.0, and ZRANGEBYSCORE would need another permission.
local function remove_expired_holders()
  local BATCH_SIZE = 1000
  repeat
    local first_deadline = redis.call('ZRANGE', holders_key, '0', '0', 'WITHSCORES')[2]
    if not first_deadline or tonumber(first_deadline) > now then return end

    local batch = redis.call('ZRANGE', holders_key, '0', BATCH_SIZE - 1, 'WITHSCORES')
    local expired = {}
    for index = 1, #batch, 2 do
      if tonumber(batch[index + 1]) <= now then expired[#expired + 1] = batch[index] end
    end
    local fields = {unpack(expired)}
    for _, owner in ipairs(expired) do
      fields[#fields + 1] = '=' .. owner
    end
    redis.call('ZREM', holders_key, unpack(expired))
    redis.call('HDEL', details_key, unpack(fields))
  until #expired < BATCH_SIZE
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

  state.permit_total = tonumber(redis.call('HGET', details_key, value))
  -- A marker whose details were lost blocks until it expires, because its holders may still rely on it.
  if not state.permit_total then return state end

  remove_expired_holders()
  state.shared_count = redis.call('ZCARD', holders_key)
  state.is_marker_stale = state.shared_count == 0
  if state.permit_total == NO_PERMITS then
    state.used = state.shared_count
  else
    local weights = read_weights()
    local used = 0
    for _, weight in ipairs(weights) do
      used = used + weight
    end
    state.used = used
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
