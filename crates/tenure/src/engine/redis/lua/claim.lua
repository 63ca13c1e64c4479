-- Claims a key that was not simply free: it is held, or shared, or the fresh hold that SET NX made bypassed a queue or got a
-- number that is too small.
-- ARGV: 1 `t1:<owner>:`, 2 term, 3 value, 4 pushed term, 5 patience, 6 channel, 7 `1` to join the queue, `0` to try once, or `h` if
-- only the holder may make this request, 8 floor, 9 whether a hold of this owner was made by this very request, 10 mode
-- Answers {'g', number, term, made} | {'b', ahead, remaining, holder} | {'n', type} | {'u', permits} | {'f', what} |
-- {'l'} if a holder's request finds that the owner does not hold the key
local mine, term, value, mode = ARGV[1], ARGV[2], ARGV[3], ARGV[10]
local owner, floor = string.sub(mine, 4, 35), tonumber(ARGV[8])
local take, of = weight(mode)

local other = survey()
local alone = not other and starts_with(holder, mine)
-- A holder's request never creates a lock.
if ARGV[7] == 'h' and not alone and not (inside > 0 and redis.call('ZSCORE', holders, owner)) then return {'l'} end
if other then return {'n', other} end
if alone and ARGV[9] == '1' then
  -- Waiters come before a hold that bypassed them.
  taken, alone = 0, false
end
local reached, nobody_waits = admit(owner)
if stale then mark() end

-- The total of permits with which others use the key, 0 for a lock. A sole holder may change that.
local over = inside > 0 and redis.call('ZSCORE', holders, owner)
local used = nil
if taken > 0 then
  used = permits
  if permits == 0 and (alone or over and inside == 1) then
    local _, waiting = live_head()
    local total = waiting and select(2, weight(waiting))
    used = total and (total < WHOLE and total or 0)
  end
end
if used and used ~= (of < WHOLE and of or 0) then return {'u', used} end

if alone or over then
  -- The owner holds the key already: a new value and a new number, never a new term. In another mode this is a conversion,
  -- without a gap or not at all.
  local had = alone and WHOLE or string.match(redis.call('HGET', holds, owner), '^%d+')
  if taken - had + take > of then return in_the_way(-1, mode) end
  local rest = math.max(1, alone and left or over - now)
  -- This write needs no memory and comes first, so that a handoff can be completed on a full server.
  leave(owner)
  if alone then taken = 0 else take_out(owner) end
  local number = mint(floor)
  enter(owner, mode, rest, value, number)
  admit()
  if stale then mark() end
  return {'g', number, rest, 0}
end

if taken + take <= of and (reached or nobody_waits) then
  if inside >= MOST then return {'f', 'share the key'} end
  local number = mint(floor)
  enter(owner, mode, term, value, number)
  if reached then admit() end
  if stale then mark() end
  return {'g', number, tonumber(term), 1}
end
if ARGV[7] ~= '1' then return in_the_way(-1, mode) end

local ahead = redis.call('ZCARD', KEYS[2])
local last = 0
if ahead > 0 then
  live_head()
  if ahead >= 4096 then
    -- Expired entries behind a live head are removed only now: a full queue is rare, and this costs a walk.
    for _, waiter in ipairs(redis.call('ZRANGE', KEYS[2], '0', '-1')) do
      if not read_entry(waiter) then leave(waiter) end
    end
  end
  ahead = redis.call('ZRANK', KEYS[2], owner)
  if not ahead then
    ahead = redis.call('ZCARD', KEYS[2])
    if ahead >= 4096 then return {'f', 'wait for the key'} end
    last = redis.call('ZRANGE', KEYS[2], '-1', '-1', 'WITHSCORES')[2] or 0
  else
    last = nil
  end
end
if last then redis.call('ZADD', KEYS[2], last + 1, owner) end
write_entry(owner, ARGV[5], ARGV[4] .. '|' .. mode .. '|' .. value .. '|' .. ARGV[6])
return in_the_way(ahead, mode)
