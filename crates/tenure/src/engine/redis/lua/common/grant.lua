-- Fragment: the state of a lock, and the functions that grant it.
--
-- KEYS[1]  the lock: the exclusive holder's value, or a marker
-- KEYS[2]  the queue: a sorted set of owners, by arrival
-- KEYS[3]  the queue entries: a hash from owner to `<deadline>|<TTL>|<mode>|<value>|<channel>`
-- KEYS[4]  the token counter: a string, or on a cluster a hash from replication ID to counter
-- KEYS[5]  the shared holders, which include permit holders: a sorted set of owners, by deadline
-- KEYS[6]  the holder details: a hash from the marker to the permit total, from `<owner>` to
--          `<weight>|<token>`, from `=<owner>` to that owner's value, and from SUM_FIELD to
--          `<holders>|<sum of their weights>`
-- KEYS[7]  on a cluster only: an unused name whose last 16 characters are the node's replication ID
--
-- Needs:   constants.lua
-- Defines: the `*_key` names, now, the constants below, free_state, parse_mode, next_token, read_entry,
--          add_holder, hand_off, admit_waiters, extend_holder_keys, store_sum, sync_marker
--
-- Invariants:
-- * The weights of the holders never add up to more than the capacity. See parse_mode.
-- * The shared holders count only while the lock contains the marker that their details name.
-- * The marker lasts as long as its last holder. A script calls sync_marker after it has changed the holders.
-- * Waiters are admitted in queue order, and a grant is published only after its holder was added.
--
-- The server creates every function again on each call. Functions that a handoff does not need are therefore
-- in later fragments.
local lock_key = KEYS[1]
local queue_key = KEYS[2]
local entries_key = KEYS[3]
local holders_key = KEYS[5]
local details_key = KEYS[6]

local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)

local LOCK_CAPACITY = 2 ^ 52
-- The permit total of a key that is used as a lock.
local NO_PERMITS = 0
local SUM_FIELD = 'sum'
local MAX_HOLDERS = 4096
local MAX_WAITERS = 4096
-- Bounds the loops that remove one waiter per step.
local MAX_QUEUE_STEPS = MAX_WAITERS + 4

-- Returns the state of a key without holders. Functions that change the holders update the state they
-- receive.
local function free_state()
  return {
    -- The string in the lock and its remaining TTL, as GET and PTTL report them.
    value = false,
    remaining = -2,
    -- The sum of the holders' weights.
    used = 0,
    shared_count = 0,
    -- The size of the semaphore, NO_PERMITS for a lock, or nil if it is unknown.
    permit_total = nil,
    is_marker_stale = false,
  }
end

-- Returns the weight of a mode, the capacity that it must fit into, and its permit total. The mode `x` is
-- exclusive and fills the capacity, `s` is shared, and `3/10` takes three of ten permits.
local function parse_mode(mode)
  if mode == 'x' then return LOCK_CAPACITY, LOCK_CAPACITY, NO_PERMITS end
  if mode == 's' then return 1, LOCK_CAPACITY, NO_PERMITS end
  local permits, total = string.match(mode, '^(%d+)/(%d+)$')
  total = tonumber(total)
  return tonumber(permits), total, total
end

-- Returns a new fencing token. A counter that does not exceed `floor` was lost, and is first raised beyond
-- the clock. A handoff passes no floor, because it does not know that of the waiter's connection.
local function next_token(floor)
  -- Every raised counter exceeds this, because the clock in microseconds has done so since 2001.
  local DEFAULT_FLOOR = 1e15
  local CLOCK_MARGIN_US = 10000000
  local counter_key = KEYS[4]
  local repl_id = KEYS[7] and string.sub(KEYS[7], -16)

  local token
  if repl_id then
    token = redis.call('HINCRBY', counter_key, repl_id, '1')
  else
    token = redis.call('INCR', counter_key)
  end
  if token > (floor or DEFAULT_FLOOR) then return token end

  local raised = math.max(token, time[1] * 1000000 + time[2] + CLOCK_MARGIN_US)
  if not repl_id then
    redis.call('SET', counter_key, raised)
    return redis.call('INCR', counter_key)
  end
  for _, counter in ipairs(redis.call('HVALS', counter_key)) do
    raised = math.max(raised, counter)
  end
  -- Without its field, a later request under another replication ID has to raise the counter too.
  redis.call('DEL', counter_key)
  return redis.call('HINCRBY', counter_key, repl_id, string.format('%.0f', raised + 1))
end

-- Returns the mode, TTL, value and channel of a waiter, or nil if its entry is missing or has expired.
local function read_entry(owner)
  local entry = redis.call('HGET', entries_key, owner)
  if not entry then return nil end
  -- A value never contains `|`, but a channel may.
  local deadline, ttl, mode, value, channel = string.match(entry, '^(%d+)|(%d+)|([^|]*)|([^|]*)|(.*)$')
  if not deadline or tonumber(deadline) <= now then return nil end
  return mode, ttl, value, channel
end

-- Makes `owner` a holder. The caller has checked that it fits.
local function add_holder(state, owner, mode, ttl, value, token)
  if mode == 'x' then
    if state.shared_count > 0 or state.is_marker_stale then redis.call('DEL', holders_key, details_key) end
    redis.call('SET', lock_key, value, 'PX', ttl)
    state.value = value
    state.remaining = tonumber(ttl)
    state.used = LOCK_CAPACITY
    state.shared_count = 0
    state.permit_total = NO_PERMITS
    state.is_marker_stale = false
    return
  end

  local weight, _, permit_total = parse_mode(mode)
  if state.shared_count == 0 then
    -- The holders of an earlier marker must not become valid under the new one.
    redis.call('DEL', holders_key, details_key)
    state.value = MARKER_PREFIX .. owner
    state.remaining = 0
    state.used = 0
    state.permit_total = permit_total
  end
  redis.call('ZADD', holders_key, now + ttl, owner)
  -- Writing the permit total without a leading zero invalidates the stored sum.
  redis.call('HSET', details_key,
    state.value, state.permit_total,
    owner, string.format('%d|%.0f', weight, token),
    '=' .. owner, value)
  state.remaining = math.max(state.remaining, ttl)
  state.used = state.used + weight
  state.shared_count = state.shared_count + 1
  state.is_marker_stale = true
end

-- Grants the lock to a waiter that has left the queue, and notifies it. A waiter that is not subscribed on
-- this server gets nothing. If it is alive, it requests the lock again after its next queue refresh.
local function hand_off(state, owner, mode, ttl, value, channel)
  local PROBE_MESSAGE = 'p1'
  local repl_id = KEYS[7] and string.sub(KEYS[7], -16)
  local publish = repl_id and 'SPUBLISH' or 'PUBLISH'

  -- The grant cannot serve as the probe, because replicas forward it to subscribers that are not counted.
  local subscribers = redis.pcall(publish, channel, PROBE_MESSAGE)
  if type(subscribers) ~= 'number' or subscribers == 0 then return end

  local token = next_token()
  add_holder(state, owner, mode, ttl, value, token)
  -- Without the zero before the TTL, a waiter of 0.1.7 confirms the grant with another request.
  local message = string.format('g1:%s:%.0f:0%s:%s', owner, token, ttl, lock_key)
  if repl_id then message = repl_id .. ':' .. message end
  redis.pcall(publish, channel, message)
end

-- Admits waiters from the head of the queue for as long as they fit, and discards expired entries.
--
-- `requester` is the owner of the current acquire request, if any. At its turn it is only removed from the
-- queue, because its grant goes into the reply.
--
-- Returns why it stopped: 'no room', 'queue empty' or 'reached requester'.
local function admit_waiters(state, requester)
  for _ = 1, MAX_QUEUE_STEPS do
    if state.used >= LOCK_CAPACITY then return 'no room' end
    if state.shared_count >= MAX_HOLDERS then
      return redis.call('EXISTS', queue_key) == 0 and 'queue empty' or 'no room'
    end

    -- Without holders the head always fits, so popping it saves a command. An acquire request must read
    -- instead: after any write, even one without effect, a server that is out of memory would let it
    -- continue.
    local pops_head = state.used == 0 and not requester
    local head
    if pops_head then
      head = redis.call('ZPOPMIN', queue_key)[1]
    else
      head = redis.call('ZRANGE', queue_key, '0', '0')[1]
    end
    if not head then return 'queue empty' end

    local mode, ttl, value, channel = read_entry(head)
    local is_live = mode ~= nil
    if not pops_head then
      if is_live then
        local weight, capacity = parse_mode(mode)
        if state.used + weight > capacity then return 'no room' end
      end
      redis.call('ZREM', queue_key, head)
    end
    redis.call('HDEL', entries_key, head)

    if is_live then
      if head == requester then return 'reached requester' end
      hand_off(state, head, mode, ttl, value, channel)
    end
  end
  return 'no room'
end

-- Makes the shared holders and their details last for at least `ttl`. The surplus saves most renewals two
-- writes.
local function extend_holder_keys(ttl)
  if redis.call('PTTL', holders_key) >= ttl then return end
  local extended_ttl = ttl * 2 + 1000
  redis.call('PEXPIRE', holders_key, extended_ttl)
  redis.call('PEXPIRE', details_key, extended_ttl)
end

-- Stores the sum of a semaphore's weights, so that the next script need not read every holder.
--
-- The holders can change without the sum, because storing it is optional. It is therefore valid only while both hold:
-- * The permit total has a leading zero. Every script reads the total as a number, and rewrites it without
--   the zero whenever it adds a holder or changes a weight.
-- * The number of holders is unchanged. Since none was added, none was removed either.
local function store_sum(state)
  if state.permit_total == NO_PERMITS or state.shared_count < 2 then return end
  -- A server that is out of memory may reject this, which only makes the next script count again.
  redis.pcall('HSET', details_key,
    state.value, string.format('0%.0f', state.permit_total),
    SUM_FIELD, string.format('%d|%.0f', state.shared_count, state.used))
end

-- Writes the marker and the sum if the shared holders have changed, or deletes them if none is left.
local function sync_marker(state)
  if not state.is_marker_stale then return end
  state.is_marker_stale = false
  if state.shared_count > 0 then
    redis.call('SET', lock_key, state.value, 'PX', state.remaining)
    extend_holder_keys(state.remaining)
    store_sum(state)
  else
    redis.call('DEL', lock_key, holders_key, details_key)
    state.value = false
    state.remaining = -2
    state.permit_total = nil
  end
end
