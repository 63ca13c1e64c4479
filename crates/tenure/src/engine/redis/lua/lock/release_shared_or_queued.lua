-- Ends release.lua, with the same inputs and reply: the owner is a shared holder, a waiter or neither.
--
-- Needs: release.lua, common/{constants,grant,read_and_remove}.lua
--
-- Invariant: an owner is never both a holder and a waiter.
local owner = string.sub(owner_prefix, OWNER_ID_START, OWNER_ID_END)
local state = read_state()
local was_removed = remove_shared_holder(state, owner)
if not was_removed then
  -- An expired entry does not count. A failover can restore one in place of the lock that it has lost.
  local is_waiting = read_entry(owner)
  was_removed = remove_waiter(owner) and is_waiting
end
admit_waiters(state)
sync_marker(state)
return was_removed and 1 or 0
