-- Continues release.lua, with the same inputs and reply: an exclusive holder hands the lock to the waiters.
--
-- Needs: release.lua, common/grant.lua
--
-- Invariant: an exclusive holder is the only holder and has no queue entry, so the state need not be read.
if holds_exclusively then
  local state = free_state()
  admit_waiters(state)
  sync_marker(state)
  -- An admitted waiter has overwritten the lock. Without one, it still contains the owner's value.
  if state.used == 0 then redis.call('DEL', lock_key) end
  return 1
end
