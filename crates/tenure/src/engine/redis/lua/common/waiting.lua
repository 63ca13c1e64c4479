-- Fragment: maintains queue entries, and tells a waiter what blocks it.
--
-- Needs:   constants.lua, grant.lua, read_and_remove.lua
-- Defines: NOT_QUEUED, write_entry, trim_queue_head, blocked_reply
--
-- Invariant: the queue outlasts its entries, and expires once nobody refreshes any of them.

-- Replaces the number of waiters ahead in the reply to an owner that is not in the queue.
local NOT_QUEUED = -1

-- Creates or refreshes a queue entry. `request` is `<TTL>|<mode>|<value>|<channel>`.
local function write_entry(owner, entry_ttl, request)
  -- An entry lasts for at most three seconds.
  local QUEUE_TTL = '4000'
  -- These writes need no memory. After them, a server that is out of memory lets the script continue.
  redis.call('PEXPIRE', queue_key, QUEUE_TTL)
  redis.call('PEXPIRE', entries_key, QUEUE_TTL)
  local deadline = now + entry_ttl
  local is_new = redis.call('HSET', entries_key, owner, deadline .. '|' .. request) == 1
  -- The first entry creates the hash, which has no expiry yet.
  if is_new then redis.call('PEXPIRE', entries_key, QUEUE_TTL) end
end

-- Removes expired entries from the head of the queue. Returns the mode of the first live waiter, if any.
local function trim_queue_head()
  for _ = 1, MAX_QUEUE_STEPS do
    local head = redis.call('ZRANGE', queue_key, '0', '0')[1]
    if not head then return nil end
    local mode = read_entry(head)
    if mode then return mode end
    remove_waiter(head)
  end
  return nil
end

-- Returns {BLOCKED, waiters ahead, remaining time, a holder's value}. The remaining time is that of the lock.
-- For the first waiter of a semaphore, it is the time until enough permits expire if nobody renews them.
local function blocked_reply(state, waiters_ahead, mode)
  -- A waiter that needs the permits of more holders gets a time that is too short, and asks again then.
  local MAX_BLOCKERS = 16
  if state.shared_count == 0 then return {BLOCKED, waiters_ahead, state.remaining, state.value} end

  local remaining = state.remaining
  if waiters_ahead == 0 and state.permit_total ~= NO_PERMITS then
    local weight, capacity = parse_mode(mode)
    local missing_permits = state.used + weight - capacity
    local blocker_count = math.max(1, math.min(missing_permits, MAX_BLOCKERS))
    local owners = redis.call('ZRANGE', holders_key, '0', blocker_count - 1)
    local weights = read_weights(owners)
    local last_blocker
    for index = 1, #owners do
      if missing_permits <= 0 then break end
      missing_permits = missing_permits - weights[index]
      last_blocker = owners[index]
    end
    if last_blocker then remaining = redis.call('ZSCORE', holders_key, last_blocker) - now end
  end
  local first_holder = redis.call('ZRANGE', holders_key, '0', '0')[1]
  return {BLOCKED, waiters_ahead, remaining, redis.call('HGET', details_key, '=' .. first_holder)}
end
