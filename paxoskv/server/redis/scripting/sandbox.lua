-- Builds a script's environment and runs the script in it. The Lua state is discarded afterwards.
-- Returns a status (ok, syntax, error or abort), the result or message, and the line of an error.
local source, keys, arguments, host, null, instructions_max = ...

local aborted -- Why the script must stop without effect. pcall cannot catch this.
local api_line = 0 -- The last line that used `redis` or `cjson`. A tail call removes that line from the stack.

local function abort(reason)
    aborted = aborted or reason
    error(aborted, 0)
end

local function check_limits(ok, ...)
    if aborted or (not ok and ... == "not enough memory") then
        abort("ERR the script exceeded its memory limit")
    end
    return ok, ...
end

-- Python functions and exceptions are Python objects, so neither may reach the script.
local function call_host(...)
    local ok, status, result = check_limits(pcall(host, ...))
    if not ok then
        abort("ERR the script exceeded its memory limit")
    elseif status == "abort" then
        abort(result)
    elseif status == "error" then
        error("user_script:" .. api_line .. ": " .. result, 0)
    end
    return result
end

local function host_function(name)
    return function(...) return call_host(name, ...) end
end

local function read_only(index)
    return setmetatable({}, {
        __index = index,
        __newindex = function() error("Attempt to modify a readonly table", 2) end,
        __metatable = false,
    })
end

local function library(members)
    return read_only(function(_, name)
        api_line = debug.getinfo(2, "l").currentline
        return members[name]
    end)
end

local function error_text(value)
    local text = type(value) == "table" and rawget(value, "err")
    return type(text) == "string" and text
end

local redis = {
    LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
    REDIS_VERSION = "7.0.15", REDIS_VERSION_NUM = 0x07000f,
    pcall = host_function("call"),
    sha1hex = host_function("sha1hex"),
    log = function() end,
    replicate_commands = function() return true end,
}

function redis.call(...)
    local reply = call_host("call", ...)
    if error_text(reply) then error(reply) end
    return reply
end

function redis.status_reply(text)
    if type(text) ~= "string" then return { err = "ERR wrong number or type of arguments" } end
    return { ok = text }
end

function redis.error_reply(text)
    if type(text) ~= "string" then return { err = "ERR wrong number or type of arguments" } end
    text = text:gsub("^-", "")
    return { err = text:find(" ") and text or "ERR " .. text }
end

string.dump = nil
local globals = {
    KEYS = keys, ARGV = arguments,
    redis = library(redis),
    cjson = library({ encode = host_function("encode"), decode = host_function("decode"), null = null }),
    _VERSION = _VERSION, math = math, string = string, table = table,
    assert = assert, collectgarbage = collectgarbage, error = error, getmetatable = getmetatable, ipairs = ipairs,
    next = next, pairs = pairs, rawequal = rawequal, rawget = rawget, rawset = rawset, select = select,
    setmetatable = setmetatable, tonumber = tonumber, tostring = tostring, type = type, unpack = unpack,
}

local function handle(handler, ok, ...)
    if ok then return ok, ... end
    return ok, (handler((...)))
end

function globals.xpcall(body, handler)
    return handle(handler, check_limits(pcall(body)))
end

function globals.pcall(...)
    return handle(function(raised) return error_text(raised) or raised end, check_limits(pcall(...)))
end

globals._G = read_only(function(_, name)
    return globals[name] or error("Script attempted to access nonexistent global variable '" .. name .. "'", 2)
end)

-- The leading space keeps loadstring from accepting bytecode.
local script, problem = loadstring(" " .. source, "@user_script")
if not script then return "syntax", problem, 0 end
if not keys then return "ok", nil, 0 end

local error_line
local function locate(raised)
    for level = 2, 8 do
        local frame = debug.getinfo(level, "Sl")
        if frame and frame.source == "@user_script" then
            error_line = frame.currentline
            break
        end
    end
    return error_text(raised) or "ERR " .. tostring(raised)
end

debug.sethook(function() abort("ERR the script exceeded its instruction limit") end, "", instructions_max)
local ok, result = xpcall(setfenv(script, globals._G), locate)
debug.sethook()
if not pcall(check_limits, ok, result) then return "abort", aborted, 0 end
return ok and "ok" or "error", result, error_line or api_line
