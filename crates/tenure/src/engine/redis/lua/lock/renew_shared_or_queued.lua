-- Ends renew.lua, with the same inputs and reply: the owner is a shared holder, a waiter or neither.
--
-- Needs: renew.lua, all fragments in common/
--
-- Invariants:
-- * A refresh keeps the waiter's position, and never adds an owner to the queue.
-- * A refresh admits the waiters that fit, because no script runs when a holder expires.
local entry_ttl = ARGV[3]
local owner = string.sub(owner_prefix, OWNER_ID_START, OWNER_ID_END)
local is_marker = type(lock_value) == 'string' and starts_with(lock_value, MARKER_PREFIX)

-- The owner is a shared holder. The other holders are not read, because there may be thousands.
if is_marker and redis.call('HGET', details_key, lock_value) then
  local deadline = tonumber(redis.call('ZSCORE', holders_key, owner) or 0)
  if deadline > now then
    if deadline >= now + ttl then return {RENEWED, deadline - now} end
    -- This write needs no memory. After it, a server that is out of memory lets the script continue.
    redis.call('PEXPIRE', lock_key, math.max(ttl, redis.call('PTTL', lock_key)))
    redis.call('ZADD', holders_key, now + ttl, owner)
    extend_holder_keys(ttl)
    return {RENEWED, ttl}
  end
end

-- Otherwise the owner must be a waiter.
if not redis.call('ZSCORE', queue_key, owner) then return {LOST} end
local entry = redis.call('HGET', entries_key, owner)
local request = entry and string.match(entry, '^%d+|(.*)$')
if not request then
  remove_waiter(owner)
  return {LOST}
end
write_entry(owner, entry_ttl, request)

-- Reading the state of a semaphore may read every holder. A waiter behind a live head needs that only after a
-- holder has expired, because every other change that makes room admits waiters itself.
if is_marker and redis.call('HGET', details_key, lock_value) then
  local first_holder, first_deadline = unpack(redis.call('ZRANGE', holders_key, '0', '0', 'WITHSCORES'))
  if first_holder and tonumber(first_deadline) > now then
    local head = redis.call('ZRANGE', queue_key, '0', '0')[1]
    if head ~= owner and read_entry(head) then
      local waiters_ahead = redis.call('ZRANK', queue_key, owner)
      local remaining = redis.call('PTTL', lock_key)
      return {BLOCKED, waiters_ahead, remaining, redis.call('HGET', details_key, '=' .. first_holder)}
    end
  end
end

local state, foreign_type = read_state()
if foreign_type then return {NOT_A_LOCK, foreign_type} end
admit_waiters(state)
sync_marker(state)
-- admit_waiters does not read the queue of a fully used key, so its head may have expired.
if state.used >= LOCK_CAPACITY then trim_queue_head() end

local waiters_ahead = redis.call('ZRANK', queue_key, owner)
if not waiters_ahead then
  local was_admitted = starts_with(state.value, owner_prefix)
    or (state.shared_count > 0 and redis.call('ZSCORE', holders_key, owner))
  if not was_admitted then return {LOST} end
  -- The owner keeps waiting for the handoff message, which carries its token.
  waiters_ahead = 0
end
local mode = string.match(request, '^%d+|([^|]*)')
return blocked_reply(state, waiters_ahead, mode)
