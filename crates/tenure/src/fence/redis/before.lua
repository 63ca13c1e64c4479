-- Checks a fencing token and raises the high-water mark. The user's script and after.lua follow.
--
-- KEYS  the mark, and then the user's keys
-- ARGV  the lock's engine, realm and key, the mode (`x` exclusive, `s` shared), the token, the mark's TTL in
--       milliseconds (0 for none), and then the user's arguments
--
-- Reply: {'ok', result}, {'stale', writers, readers}, {'mismatch', engine, realm, key} for another lock's
-- mark, or {'foreign'} for other data.
--
-- Invariants: the mark never decreases, and a rejected call writes nothing.
--
-- Clients hash this text on every call, so keep it short. The user's script can see the top-level locals.
local given = {engine = ARGV[1], realm = ARGV[2], key = ARGV[3]}
local mode = ARGV[4]
local token = ARGV[5]
local expiry = tonumber(ARGV[6])

-- Tokens are compared as strings, because they exceed the precision of Lua's numbers.
local function less(a, b)
  if #a ~= #b then return #a < #b end
  return a < b
end

local kind = redis.call('TYPE', KEYS[1]).ok
if kind ~= 'none' and kind ~= 'hash' then return {'foreign'} end
local mark = redis.call('HMGET', KEYS[1], 'engine', 'realm', 'key', 'writers', 'readers')
if kind == 'hash' then
  local engine, realm, key = unpack(mark)
  if not engine or not realm or not key then return {'foreign'} end
  if engine ~= given.engine or realm ~= given.realm or key ~= given.key then
    return {'mismatch', engine, realm, key}
  end
end

-- These are the largest exclusive and shared tokens so far.
local writers = mark[4] or '0'
local readers = mark[5] or '0'
local late = less(token, writers) or (mode == 'x' and not less(readers, token))
if late then return {'stale', writers, readers} end

if mode == 'x' then
  writers = token
elseif less(readers, token) then
  readers = token
end
redis.call('HSET', KEYS[1], 'engine', given.engine, 'realm', given.realm, 'key', given.key,
  'writers', writers, 'readers', readers)
if expiry > 0 then
  redis.call('PEXPIRE', KEYS[1], expiry)
else
  redis.call('PERSIST', KEYS[1])
end

local function body(KEYS, ARGV)
