-- Fragment: the constants of the stored format and of the replies. Durations are in milliseconds.
--
-- Needs:   nothing
-- Defines: the constants below

-- An owner's value starts with its owner prefix, `t1:<owner ID>:`.
local OWNER_ID_START = 4
local OWNER_ID_END = 35
-- A lock with shared holders or permit holders contains a marker, `t1:shared:<ID of the first holder>`.
local MARKER_PREFIX = 't1:shared:'
-- The result of PTTL for a key that never expires.
local NO_EXPIRY = -1

-- The first element of a reply. `lock/replies.rs` parses these codes.
local GRANTED = 'g'
local RENEWED = 'k'
local BLOCKED = 'b'
local LOST = 'l'
local NOT_A_LOCK = 'n'
local TOTAL_MISMATCH = 'u'
local FULL = 'f'
local VIEW = 'v'
