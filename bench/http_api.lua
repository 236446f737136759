-- The wrk script of bench/http_api.py. Arguments: a file with a request per line, "id" or "plain", and a port per thread.
local ffi = require("ffi")
ffi.cdef([[
typedef struct { long seconds; long nanoseconds; } moment;
int clock_gettime(int clock, moment *now);
]])

local requests, has_id, now = {}, false, ffi.new("moment")
local threads = 0

function setup(thread)
  threads = threads + 1
  thread:set("number", threads)
end

function init(arguments)
  for line in io.lines(arguments[1]) do
    requests[#requests + 1] = { line:match("^(%S+) (%S+) ?(.*)$") }
  end
  has_id = arguments[2] == "id"
  wrk.thread.addr = wrk.lookup(wrk.host, arguments[2 + number])[1]
  ffi.C.clock_gettime(0, now)
  math.randomseed(tonumber(now.nanoseconds) + number)
end

local function new_id()
  ffi.C.clock_gettime(0, now)
  local ms = tonumber(now.seconds) * 1000 + math.floor(tonumber(now.nanoseconds) / 1e6)
  local random = math.random
  return string.format("%08x-%04x-7%03x-8%03x-%06x%06x", math.floor(ms / 65536), ms % 65536,
    random(0, 0xfff), random(0, 0xfff), random(0, 0xffffff), random(0, 0xffffff))
end

function request()
  local method, path, body = unpack(requests[math.random(#requests)])
  return wrk.format(method, path, { ["Idempotency-Key"] = has_id and new_id() or nil }, body ~= "" and body or nil)
end

function done(summary, latency)
  local errors = summary.errors
  print(string.format(
    '{"requests": %d, "us": %d, "p50_us": %d, "p99_us": %d, "error_statuses": %d, "socket_errors": %d}',
    summary.requests, summary.duration, latency:percentile(50), latency:percentile(99), errors.status,
    errors.connect + errors.read + errors.write + errors.timeout))
end
