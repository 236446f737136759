-- The functions of `redis`, `cjson` and `math`, and the slow paths of the guards. sandbox.lua loads them on first use.
local sandbox = ...
local call_host, check_limits, load_file = sandbox.call_host, sandbox.check_limits, sandbox.load_file
local floor, format, getinfo, select, type = math.floor, string.format, debug.getinfo, select, type
local gsub, match = string.gsub, string.match
local library = {}

-- Errors, worded and located as those of Redis' C functions.

local function caller_line()
    for level = 3, 12 do
        local frame = getinfo(level, "Sl")
        if frame.what == "C" then return nil end
        if frame.source == "@user_script" then return frame.currentline end
        if frame.what == "tail" then return sandbox.api_line() end
    end
end

local function raise(message)
    local line = caller_line()
    error(line and format("user_script:%d: ", line) .. message or message, 0)
end

local function bad_argument(index, name, problem)
    raise(format("bad argument #%d to '%s' (%s)", index, caller_line() and name or "?", problem))
end

local function bad_type(index, name, wanted, ...)
    local found = select("#", ...) < index and "no value" or type((select(index, ...)))
    bad_argument(index, name, wanted .. " expected, got " .. found)
end

-- The redis library.

function library.sha1hex(...)
    if select("#", ...) ~= 1 then error({ err = "ERR wrong number of arguments" }) end
    local kind = type((...))
    return call_host("sha1hex", { (kind == "string" or kind == "number") and ... .. "" or "" })
end

function library.log(...)
    local level = tonumber((...))
    if select("#", ...) < 2 then error({ err = "ERR redis.log() requires two arguments or more." }) end
    if not level then error({ err = "ERR First argument must be a number (log level)." }) end
    if not (level > -1 and level < 4) then error({ err = "ERR Invalid debug level." }) end
end

local function is_one_string(...)
    return select("#", ...) == 1 and type((...)) == "string"
end

function library.status_reply(...)
    return is_one_string(...) and { ok = ... } or { err = "ERR wrong number or type of arguments" }
end

function library.error_reply(...)
    if not is_one_string(...) then return { err = "ERR wrong number or type of arguments" } end
    local text = match(..., "^%-?(%Z*)")
    local code, rest = match(text, "^([^ ]*) (.*)")
    return { err = (code or "ERR") .. " " .. gsub(gsub(rest or text, "^[\r\n]+", ""), "[\r\n]+$", "") }
end

-- The cjson library.

local encode

function library.encode(...)
    if select("#", ...) ~= 1 then bad_argument(1, "encode", "expected 1 argument") end
    encode = encode or load_file("cjson", sandbox.null, sandbox.contents_of, call_host)
    local ok, result = check_limits(pcall(encode, ...))
    if not ok then raise(result) end
    return result
end

function library.decode(...)
    if select("#", ...) ~= 1 then bad_argument(1, "decode", "expected 1 argument") end
    local kind = type((...))
    if kind ~= "string" and kind ~= "number" then bad_type(1, "decode", "string", ...) end
    local values = { kind == "string" and ... or ... .. "", sandbox.null }
    local result = call_host("decode", values)
    if result == nil then raise(values.problem) end
    return result
end

-- Random numbers. The generator is POSIX lrand48, so that a seed gives the same sequence as in Redis. Its 48-bit state
-- is kept in two halves, whose products a double holds exactly.

local upper, lower

local function seed(number)
    number = number % 2 ^ 32
    upper, lower = (number - number % 256) / 256, number % 256 * 65536 + 0x330e
end

-- Converts an argument as C does from double to int.
local function integer_argument(index, name, ...)
    local number = tonumber((select(index, ...)) or "") or bad_type(index, name, "number", ...)
    if not (number > -2 ^ 63 and number < 2 ^ 63) then return 0 end
    number = (number < 0 and -floor(-number) or floor(number)) % 2 ^ 32
    return number < 2 ^ 31 and number or number - 2 ^ 32
end

function library.randomseed(...)
    seed(integer_argument(1, "randomseed", ...))
end

local function bounds(...)
    local count = select("#", ...)
    if count > 2 then raise("wrong number of arguments") end
    local low = count == 2 and integer_argument(1, "random", ...) or 1
    local high = integer_argument(count, "random", ...)
    if low > high then bad_argument(count, "random", "interval is empty") end
    return low, high
end

function library.random(...)
    if not lower then seed(call_host("seed", {})) end
    local product = lower * 0xece66d + 0xb
    local rest = product % 2 ^ 24
    upper, lower = (upper * 0xece66d + lower * 0x5de + (product - rest) / 2 ^ 24) % 2 ^ 24, rest
    local fraction = (upper * 128 + (rest - rest % 2 ^ 17) / 2 ^ 17) % (2 ^ 31 - 1) / (2 ^ 31 - 1)

    local count, low, high = select("#", ...), ...
    if count == 0 then return fraction end
    if count == 1 then low, high = 1, low end
    local is_plain = count <= 2 and type(high) == "number" and (low == 1 or type(low) == "number")
        and low % 1 + high % 1 == 0 and -2 ^ 31 <= low and low <= high and high < 2 ^ 31
    if not is_plain then low, high = bounds(...) end
    local offset = fraction * (high - low + 1)
    return offset - offset % 1 + low
end

-- The guards.

local C_STACK_MAX = 8000 -- The arguments and results of a C function.

-- Lua's own check of the range overflows (CVE-2025-46817).
function library.unpack(...)
    local items, first, last = ...
    if type(items) ~= "table" then bad_type(1, "unpack", "table", ...) end
    first = first == nil and 1 or integer_argument(2, "unpack", ...)
    last = last == nil and #items or integer_argument(3, "unpack", ...)
    if last - first + 1 + select("#", ...) > C_STACK_MAX then raise("too many results to unpack") end
    return unpack(...)
end

-- Escaped characters count too, because only a full parse could tell them apart.
function library.check_pattern(quantifiers_max, name, ...)
    local _, pattern, _, is_plain = ...
    if name == "find" and is_plain then return end
    local _, count = gsub(pattern, "[?*+-]", "", quantifiers_max + 1)
    if count > quantifiers_max then raise("pattern too complex") end
end

-- Raises a guarded function's error as if the script had called that function itself. A callback's error is unchanged.
function library.rethrow(name, raised)
    local message = type(raised) == "string" and match(raised, "^sandbox:%d+: (.*)")
    if not message then error(raised, 0) end
    local index, problem = match(message, "^bad argument #(%d+) to 'native' %((.*)%)$")
    if not index then raise(message) end
    local call = getinfo(4, "n") -- The guard is below this function, its stand-in and `finish_native`.
    bad_argument(call.namewhat == "method" and index - 1 or index, call.name or name, problem)
end

sandbox.script_math.random = library.random -- Later calls skip the stand-in.
library.bad_type = bad_type
return library
