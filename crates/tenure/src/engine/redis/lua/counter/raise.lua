-- Raises the token counter to the server's clock in microseconds, and dates the server's start, during a
-- connection's handshake.
--
-- KEYS[1]  the token counter
-- KEYS[2]  the run ID of the server that last raised it
-- KEYS[3]  the replication ID of the last promoted server
-- KEYS[4]  the key for find_start
-- ARGV[1]  this server's run ID, or empty if it has none. Every connection may then lead to another server.
-- ARGV[2]  this server's replication ID if it was promoted from a replica, and otherwise empty
-- ARGV[3…] the other arguments of find_start
--
-- Reply: the counter in decimal, which becomes the connection's token floor, and the results of find_start.
-- It is an error if the counter is not a number.
--
-- Needs: restart/start.lua
--
-- Invariants:
-- * The counter never decreases.
-- * If increments may have been lost, the counter is raised beyond the clock, which may lag that of the
--   previous server. Fencing tokens therefore keep increasing.
local CLOCK_MARGIN_US = 10000000

local counter_key = KEYS[1]
local run_id_key = KEYS[2]
local promotion_key = KEYS[3]
local run_id = ARGV[1]
local repl_id = ARGV[2]

local target = time[1] * 1000000 + time[2]
local stored_counter = redis.call('GET', counter_key)
local counter = tonumber(stored_counter or '0')
if not counter then
  return redis.error_reply('TENURE the counter of tokens holds something else: ' .. counter_key)
end

-- This write has no effect. After it, a server that is out of memory lets the script continue.
redis.pcall('HDEL', counter_key, '')

-- A promoted server keeps its run ID. Its replication ID has a separate key, because clients of other
-- versions compare and replace the run ID. If versions disagreed on that value, every connection would raise
-- the counter, and use up the margin for a failover.
local is_newly_promoted = repl_id ~= '' and redis.call('GET', promotion_key) ~= repl_id
local may_have_lost_increments = is_newly_promoted
  or not stored_counter
  or run_id == ''
  or redis.call('GET', run_id_key) ~= run_id
if may_have_lost_increments then
  target = target + CLOCK_MARGIN_US
  redis.call('SET', run_id_key, run_id)
  if is_newly_promoted then redis.call('SET', promotion_key, repl_id) end
end

if target > counter then
  redis.call('SET', counter_key, string.format('%.0f', target))
  counter = target
end
return {string.format('%.0f', counter), find_start(KEYS[4], unpack(ARGV, 3))}
