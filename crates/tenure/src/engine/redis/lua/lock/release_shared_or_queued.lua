-- Ends release.lua, with the same inputs and reply: the owner is a shared holder, a waiter or neither.
--
-- Needs: release.lua, common/{constants,grant,read_and_remove}.lua
--
-- Invariant: an owner is never both a holder and a waiter.
local owner = string.sub(owner_prefix, OWNER_ID_START, OWNER_ID_END)
local state = read_state()
local was_removed = remove_shared_holder(state, owner) or remove_waiter(owner)
admit_waiters(state)
sync_marker(state)
return was_removed and 1 or 0
