-- Configures wrk. The arguments are the method, the body, the requests per second, where 0 means unlimited, and a file
-- with one Authorization header per line. Each request uses the next line.
local ffi = require('ffi')
ffi.cdef('typedef struct { long seconds; long nanoseconds; } moment; int clock_gettime(int clock, moment *now);')
local MONOTONIC = ffi.os == 'OSX' and 6 or 1
local moment = ffi.new('moment')

local function now_ms()
  ffi.C.clock_gettime(MONOTONIC, moment)
  return tonumber(moment.seconds) * 1000 + tonumber(moment.nanoseconds) / 1000000
end

function init(arguments)
  local method, body, rate = arguments[1], arguments[2], tonumber(arguments[3])
  local requests = {}
  for authorization in io.lines(arguments[4]) do
    local headers = { Authorization = authorization, ['Content-Type'] = 'application/json', ['Idempotency-Key'] = 'first' }
    requests[#requests + 1] = wrk.format(method, nil, headers, body)
  end
  local sent = 0
  function request()
    sent = sent + 1
    return requests[sent % #requests + 1]
  end
  if rate == 0 then return end
  -- wrk has no option for a rate, so each request waits for its place in a fixed schedule.
  local due
  function delay()
    local now = now_ms()
    due = (due or now) + 1000 / rate
    return math.max(0, math.floor(due - now))
  end
end

function done(summary)
  io.write(string.format('RESULT %d %d %d\n', summary.requests, summary.errors.status, summary.duration))
end
