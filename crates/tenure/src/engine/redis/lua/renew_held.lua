-- Extends a hold or refreshes a queue entry. Never creates a hold, never shortens one.
-- KEYS: as in all scripts about a key. ARGV: 1 `t1:<owner>:`, 2 term, 3 patience
-- Answers {'k', term} | {'b', ahead, remaining, holder} | {'l'} | {'n', type}
-- This part comes first, because most renewals are for an exclusive holder.
local found = redis.pcall('GET', KEYS[1])
if type(found) == 'string' and string.find(found, ARGV[1], 1, true) == 1 then
  local left, term = redis.call('PTTL', KEYS[1]), tonumber(ARGV[2])
  if left < term then
    redis.call('PEXPIRE', KEYS[1], ARGV[2])
    left = term
  end
  return {'k', left}
end

