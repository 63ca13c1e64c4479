-- Quarantines a server that is new, has restarted or was flushed.
--
-- KEYS[1]  the voter's state
-- ARGV[1]  the server's run ID
-- ARGV[2]  the length of a quarantine
-- ARGV[3]  the tolerated clock skew
--
-- Reply: the server's clock in decimal.
--
-- Needs: voter.lua
--
-- Invariant: every connection runs this before its first bid, so a restart is noticed before the server
-- votes.
local run_id = ARGV[1]
local quarantine_length = ARGV[2]
local max_skew = ARGV[3]

if stored_run_id ~= run_id then start_quarantine(run_id, max_skew, quarantine_length) end
return string.format('%.0f', now)
