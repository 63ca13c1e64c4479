-- Decides the takes of rate limits, as `engine_common/rate.rs` does.
--
-- Keys: the state of each limit, which is the text `at used carry empty`.
-- Arguments, for each key: 1 to reset the limit first or else 0, the number of takes, and four for each take: the
-- interval in nanoseconds, the burst, the cost, and the longest delay in microseconds.
-- Reply, for each key: an error, or else two numbers for each take. The first is the delay in microseconds,
-- which is negated for a denial. The second is the number of remaining units.
--
-- Invariant: every number is an integer below 2^53, except for a product that `min` then discards.
-- Invariant: without a reset, a call that fails as a whole has changed nothing.

-- The key must not expire before `empty`, although the server counts its TTL from an earlier reading of the clock.
local EXPIRY_MARGIN_MS = 1000

local floor, ceil, min, max = math.floor, math.ceil, math.min, math.max

local clock = redis.call('TIME')
local now = clock[1] * 1000000 + clock[2]

-- A failure of the first write, such as READONLY, fails the call. A later one fails only its own key.
local write = redis.call

-- Decides the takes whose arguments are between two positions.
local function decide(key, from, to)
    local at, used, carry, empty = 0, 0, 0, 0
    local stored = redis.pcall('GET', key)
    if type(stored) == 'table' then
        return stored
    elseif stored then
        at, used, carry, empty = string.match(stored, '^(%d+) (%d+) (%d+) (%d+)$')
        if not at then
            return redis.error_reply('WRONGTYPE the key of the rate limit has a value that Tenure did not write')
        end
        at, used, carry, empty = tonumber(at), tonumber(used), tonumber(carry), tonumber(empty)
    end

    local replies = {}
    local has_granted = false
    for first = from, to, 4 do
        local interval, burst = tonumber(ARGV[first]), tonumber(ARGV[first + 1])
        local cost, max_delay = tonumber(ARGV[first + 2]), tonumber(ARGV[first + 3])
        local earned = min(carry, interval - 1)
        local missing = used + cost - burst
        local due = missing > 0 and min(empty, at + ceil((missing * interval - earned) / 1000)) or at
        local is_granted = due - now <= max_delay
        local time = is_granted and max(now, due) or now

        local in_use = 0
        if time < at then
            in_use = burst
        elseif time < empty then
            earned = (time - at) * 1000 + earned
            in_use = max(0, used - floor(earned / interval))
        end

        if is_granted then
            at, used, carry = time, in_use + cost, in_use > 0 and earned % interval or 0
            empty = at + ceil((used * interval - carry) / 1000)
            has_granted = true
        end
        replies[#replies + 1] = is_granted and time - now or now - due
        replies[#replies + 1] = is_granted and burst - used or max(0, burst - in_use)
    end

    if has_granted then
        -- Concatenation would keep only 14 digits.
        local state = string.format('%.0f %.0f %.0f %.0f', at, used, carry, empty)
        local ttl = string.format('%.0f', ceil((empty - now) / 1000) + EXPIRY_MARGIN_MS)
        local written = write('SET', key, state, 'PX', ttl)
        write = redis.pcall
        if written.err then
            return written
        end
    end
    return replies
end

local limits = {}
local position = 1
for index, key in ipairs(KEYS) do
    if ARGV[position] == '1' then
        redis.call('DEL', key)
    end
    local last = position + 1 + 4 * ARGV[position + 1]
    limits[index] = decide(key, position + 2, last)
    position = last + 1
end
return limits
