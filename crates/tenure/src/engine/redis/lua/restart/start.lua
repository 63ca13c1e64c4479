-- Fragment: finds out since when this server has served as a primary, and stores that for later clients.
--
-- Needs:   nothing
-- Defines: time, find_start
--
-- Invariant: the result is never earlier than the true time, so an error only makes clients wait longer.
local time = redis.call('TIME')

-- key          holds `<run ID>:<promotion>:<serving since>:<complete since>`. If it is nil, nothing is stored.
-- run_id       the server's run ID, or empty if it has none
-- promotion    its replication ID if it was promoted from a replica, and otherwise empty
-- uptime       in seconds, or empty if it is unknown
-- has_loaded   `1` unless the server reports that it has loaded no key
-- is_durable   `1` if it has an append-only file
--
-- Returns these numbers, in milliseconds of the server's clock:
-- * when the server began to serve
-- * how long ago that was
-- * the time before which run records may be missing, or 0
local function find_start(key, run_id, promotion, uptime, has_loaded, is_durable)
  -- The uptime includes the loading of data, which is assumed to have ended by this time.
  local SETTLED_UPTIME_S = 600
  local now = time[1] * 1000 + math.floor(time[2] / 1000)
  local stored = key and redis.call('GET', key) or ''
  local stored_run_id, stored_promotion, serving_since, complete_since =
    string.match(stored, '^([^:]*):([^:]*):(%d+):(%d+)$')
  serving_since = tonumber(serving_since)
  complete_since = tonumber(complete_since) or 0

  -- A server without replicas forgets its promotion after a while, which is no new start.
  local is_same_server = stored_run_id == run_id and (promotion == '' or promotion == stored_promotion)
  -- After the clock has stepped back, a stored time would delay grants by the whole step.
  if is_same_server and serving_since <= now then return serving_since, now - serving_since, complete_since end

  -- The uptime is a difference of whole seconds, so the start may have been up to a second later.
  uptime = tonumber(uptime) or 0
  local started = math.min(now, (time[1] - uptime + 1) * 1000)
  -- INFO does not count the keys from an append-only file, but such a file restores the stored value.
  local has_started_empty = has_loaded ~= '1' and stored == ''
  if promotion ~= '' then
    serving_since = now
    complete_since = now
  else
    serving_since = (has_started_empty or uptime >= SETTLED_UPTIME_S) and started or now
    if is_durable ~= '1' then complete_since = started end
  end

  if key then
    -- This write has no effect. After it, a server that is out of memory lets the script continue.
    redis.pcall('HDEL', key, '')
    -- A server that rejects writes must still serve inspection. Each client then waits by itself.
    redis.pcall('SET', key, string.format('%s:%s:%.0f:%.0f', run_id, promotion, serving_since, complete_since))
  end
  return serving_since, now - serving_since, complete_since
end
