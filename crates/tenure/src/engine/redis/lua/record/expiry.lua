-- Fragment: parses the expiry of a run record.
--
-- Needs:   nothing
-- Defines: parse_expiry

-- Returns how many milliseconds a record is kept, or nil if it never expires, and the state of its run.
local function parse_expiry(record)
  local run_state, host_field = string.match(record, '^run1 (%l+) %d+ ([^ ]*)')
  local expiry = host_field and string.match(host_field, ';keep=(%d+)$')
  return expiry and tonumber(expiry), run_state
end
