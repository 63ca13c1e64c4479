-- Grants a lock, converts a held one, or queues the owner. It handles every acquire request that the client's
-- fast path, a plain SET NX, does not settle.
--
-- KEYS      as in common/grant.lua
-- ARGV[1]   the owner prefix
-- ARGV[2]   the TTL
-- ARGV[3]   the value to store
-- ARGV[4]   the initial TTL after a handoff
-- ARGV[5]   the TTL of the queue entry
-- ARGV[6]   the channel for the handoff message
-- ARGV[7]   `1` to join the queue, `0` to try once, or `h` if the owner must already hold the lock
-- ARGV[8]   the connection's token floor: a counter that does not exceed it was lost
-- ARGV[9]   `1` if the fast path set the key, but did not settle the request
-- ARGV[10]  the mode
--
-- Reply, one of:
--   {GRANTED, token, remaining TTL, NEWLY_HELD or ALREADY_HELD}
--   {BLOCKED, waiters ahead or NOT_QUEUED, remaining time, a holder's value}
--   {LOST}                            the owner must already hold the lock, but does not
--   {NOT_A_LOCK, type}                the key contains other data
--   {TOTAL_MISMATCH, permit total}    the key is in use with another permit total
--   {FULL, words for the error}       the key has reached MAX_HOLDERS or MAX_WAITERS
--
-- Needs: all fragments in common/
--
-- Invariants:
-- * A new holder never overtakes a live, subscribed waiter.
-- * A repeated request keeps a holder's deadline and a waiter's position.
-- * A conversion is atomic. If it is blocked, the owner keeps what it holds.
local ALREADY_HELD = 0
local NEWLY_HELD = 1

local owner_prefix = ARGV[1]
local ttl = ARGV[2]
local value = ARGV[3]
local handoff_ttl = ARGV[4]
local entry_ttl = ARGV[5]
local channel = ARGV[6]
local joins_queue = ARGV[7] == '1'
local must_hold = ARGV[7] == 'h'
local token_floor = tonumber(ARGV[8])
local was_set_by_fast_path = ARGV[9] == '1'
local mode = ARGV[10]

local owner = string.sub(owner_prefix, OWNER_ID_START, OWNER_ID_END)
local weight, capacity, permit_total = parse_mode(mode)

local state, foreign_type = read_state()
local holds_exclusively = not foreign_type and starts_with(state.value, owner_prefix)
if must_hold and not holds_exclusively then
  local holds_shared = state.shared_count > 0 and redis.call('ZSCORE', holders_key, owner)
  if not holds_shared then return {LOST} end
end
if foreign_type then return {NOT_A_LOCK, foreign_type} end

-- Waiters come first. What the fast path has set is not a grant yet, so the key counts as free.
if holds_exclusively and was_set_by_fast_path then
  holds_exclusively = false
  state.used = 0
end
local admission = admit_waiters(state, owner)
sync_marker(state)
local shared_deadline = state.shared_count > 0 and redis.call('ZSCORE', holders_key, owner)

-- All users of a key must agree on its permit total. The sole holder of a lock may convert it to a semaphore,
-- so it only has to agree with the waiters.
if state.used > 0 then
  local required_total = state.permit_total
  local is_sole_holder = holds_exclusively or (shared_deadline and state.shared_count == 1)
  if is_sole_holder and state.permit_total == NO_PERMITS then
    required_total = nil
    local head_mode = trim_queue_head()
    if head_mode then
      local _, _, head_total = parse_mode(head_mode)
      required_total = head_total
    end
  end
  if required_total and required_total ~= permit_total then return {TOTAL_MISMATCH, required_total} end
end

-- The owner already holds the lock. It gets the requested mode and value, and a new token.
if holds_exclusively or shared_deadline then
  local held_weight = LOCK_CAPACITY
  local remaining = state.remaining
  if not holds_exclusively then
    held_weight = string.match(redis.call('HGET', details_key, owner), '^%d+')
    remaining = shared_deadline - now
  end
  if state.used - held_weight + weight > capacity then return blocked_reply(state, NOT_QUEUED, mode) end
  -- SET rejects a TTL of zero.
  remaining = math.max(1, remaining)

  -- This write needs no memory and comes first, so that a server that is out of memory completes a handoff.
  remove_waiter(owner)
  if holds_exclusively then
    state.used = 0
  else
    remove_shared_holder(state, owner)
  end
  local token = next_token(token_floor)
  add_holder(state, owner, mode, remaining, value, token)
  -- A smaller weight may have made room.
  admit_waiters(state)
  sync_marker(state)
  return {GRANTED, token, remaining, ALREADY_HELD}
end

-- The owner is next, and there is room for it.
local was_head = admission == 'reached requester'
local is_next = was_head or admission == 'queue empty'
if is_next and state.used + weight <= capacity then
  if state.shared_count >= MAX_HOLDERS then return {FULL, 'share the key'} end
  local token = next_token(token_floor)
  add_holder(state, owner, mode, ttl, value, token)
  if was_head then admit_waiters(state) end
  sync_marker(state)
  return {GRANTED, token, tonumber(ttl), NEWLY_HELD}
end

-- The owner is blocked. It gives up, keeps its position, or joins the end of the queue.
if not joins_queue then return blocked_reply(state, NOT_QUEUED, mode) end

local queue_length = redis.call('ZCARD', queue_key)
local waiters_ahead = 0
if queue_length == 0 then
  redis.call('ZADD', queue_key, '1', owner)
else
  trim_queue_head()
  if queue_length >= MAX_WAITERS then
    -- Entries behind a live head may have expired. Each request checks a few of them, which the clock selects,
    -- so that a full queue rejects cheaply.
    local SAMPLE_SIZE = 8
    local first = time[2] % (queue_length - SAMPLE_SIZE + 1)
    for _, waiter in ipairs(redis.call('ZRANGE', queue_key, first, first + SAMPLE_SIZE - 1)) do
      if not read_entry(waiter) then remove_waiter(waiter) end
    end
  end
  waiters_ahead = redis.call('ZRANK', queue_key, owner)
  if not waiters_ahead then
    waiters_ahead = redis.call('ZCARD', queue_key)
    if waiters_ahead >= MAX_WAITERS then return {FULL, 'wait for the key'} end
    local last_score = redis.call('ZRANGE', queue_key, '-1', '-1', 'WITHSCORES')[2] or 0
    redis.call('ZADD', queue_key, last_score + 1, owner)
  end
end
write_entry(owner, entry_ttl, handoff_ttl .. '|' .. mode .. '|' .. value .. '|' .. channel)
return blocked_reply(state, waiters_ahead, mode)
