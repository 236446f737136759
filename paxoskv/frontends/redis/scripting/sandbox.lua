-- Builds a script's environment and runs the script in it. The Lua state is discarded afterwards. Returns one of:
--
--   "ok", the result, reply.lua's `unwrap`   "error", the message, its line   "syntax", the message
--   "abort", the reason or nil for the memory limit
local source, keys, arguments, host, instructions_max = ...
local find, format, getinfo, select, type = string.find, string.format, debug.getinfo, select, type

local is_aborted, abort_reason -- The script must stop without effect. pcall cannot catch this.
local api_line = 1 -- The last line that used `redis` or `cjson`. A tail call removes that line from the stack.

local function abort(reason)
    if not is_aborted then is_aborted, abort_reason = true, reason end
    error("aborted", 0)
end

local function check_limits(ok, ...)
    if is_aborted or (not ok and ... == "not enough memory") then abort() end
    return ok, ...
end

-- The sandbox's own calls fail only for lack of memory or stack.
local function abort_after(problem)
    abort(problem ~= "not enough memory" and "ERR stack overflow: the script's calls are nested too deeply" or nil)
end

-- Python functions and exceptions are Python objects, so neither may reach the script.
local function call_host(name, values)
    local ok, succeeded = check_limits(pcall(host, name, values))
    if not ok then abort_after(succeeded) elseif not succeeded then abort(values[0]) end
    return values[0]
end

-- Loading code takes most of a short script's time, so the other files are loaded on first use.
local function load_file(name, ...)
    local chunk, problem = loadstring(call_host("load", { name }))
    return (chunk or abort_after(problem))(...)
end

local null, contents_of, functions = newproxy(true), {}, nil

-- A script can change its libraries through `pairs` or the metatable of strings. It gets copies, so that the sandbox's
-- own calls stay intact. The sandbox must not call methods of strings.
local function copy(members)
    local copied = {}
    for name, member in next, members do copied[name] = member end
    return copied
end

local script_math, script_string, script_table = copy(math), copy(string), copy(table)
getmetatable("").__index = script_string

local function pass(...)
    return ...
end

-- Returns a stand-in for a function of library.lua. It makes no tail call, so that errors can find the caller's line.
local function deferred(name)
    return function(...)
        functions = functions or load_file("library", {
            call_host = call_host, check_limits = check_limits, load_file = load_file,
            null = null, contents_of = contents_of, script_math = script_math, api_line = function() return api_line end,
        })
        return pass(functions[name](...))
    end
end

local function error_text(value)
    local text = type(value) == "table" and rawget(value, "err")
    return type(text) == "string" and text
end

-- Read-only tables. Stock Lua has none, so they are empty proxies, and the raw functions look through them.

local READ_ONLY = "Attempt to modify a readonly table"

local function read_only(contents, index)
    local proxy = setmetatable({}, {
        __index = index or contents,
        __newindex = function() error(READ_ONLY, 2) end,
        __metatable = false,
    })
    contents_of[proxy] = contents
    return proxy
end

local function library(members)
    return read_only(members, function(_, name)
        api_line = getinfo(2, "l").currentline
        return members[name]
    end)
end

-- The redis library.

local redis = {
    LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
    REDIS_VERSION = "7.0.15", REDIS_VERSION_NUM = 0x07000f,
    sha1hex = deferred("sha1hex"), log = deferred("log"),
    status_reply = deferred("status_reply"), error_reply = deferred("error_reply"),
    replicate_commands = function() return true end,
}

local function run_command(...)
    local command, count = { ... }, select("#", ...)
    if count == 0 then return { err = "ERR Please specify at least one argument for this redis lib call" } end
    for index = 1, count do
        local kind = type(command[index])
        if kind == "number" then
            command[index] = format("%.17g", command[index])
        elseif kind ~= "string" then
            return { err = "ERR Lua redis lib command arguments must be strings or integers" }
        end
    end
    return call_host("call", command)
end

function redis.pcall(...)
    return (run_command(...))
end

function redis.call(...)
    local reply = run_command(...)
    if error_text(reply) then error(reply) end
    return reply
end

-- Guards. Lua 5.1.5 trusts some arguments, and crashes on bad ones. Scripts reach these functions only through a guard.

local QUANTIFIERS_MAX = 10000 -- Matching recurses in C for each quantifier of a pattern, without a limit.
local SHORT_LIST = 7000 -- `unpack` cannot fail on a list of this length.
local check_pattern, rethrow, unpack_range = deferred("check_pattern"), deferred("rethrow"), deferred("unpack")
local pcall, unpack = pcall, unpack

-- A C function's errors name the line that called it. `rethrow` replaces this line with the script's.
local function call_native(native, ...)
    return native(...)
end

local function finish_native(name, ok, ...)
    if not ok then rethrow(name, ...) end
    return ...
end

script_string.dump = nil
for _, name in next, { "find", "gfind", "gmatch", "gsub", "match" } do
    local native = string[name]
    script_string[name] = function(...)
        local _, pattern = ...
        if type(pattern) == "string" and #pattern > QUANTIFIERS_MAX then check_pattern(QUANTIFIERS_MAX, name, ...) end
        return pass(finish_native(name, pcall(call_native, native, ...)))
    end
end

local function guarded_unpack(...)
    local items, first, last = ...
    if first == nil and last == nil and type(items) == "table" and #items <= SHORT_LIST then return unpack(items) end
    return pass(unpack_range(...))
end

-- The globals.

local cjson = {
    encode = deferred("encode"), decode = deferred("decode"), null = null, _NAME = "cjson", _VERSION = "2.1.0",
}
getmetatable(null).__tostring = function() return "userdata: (nil)" end
getmetatable(null).__metatable = false
script_math.random, script_math.randomseed = deferred("random"), deferred("randomseed")

local globals = {
    KEYS = keys, ARGV = arguments, redis = library(redis), cjson = library(cjson),
    math = read_only(script_math), string = read_only(script_string), table = read_only(script_table),
    assert = assert, collectgarbage = collectgarbage, error = error, getmetatable = getmetatable, ipairs = ipairs,
    rawequal = rawequal, select = select, setmetatable = setmetatable, tonumber = tonumber, tostring = tostring,
    gcinfo = gcinfo, type = type, unpack = guarded_unpack, _VERSION = _VERSION,
}

-- These run in inner loops, so they make no call that they can avoid.
local bad_type, next, rawget, rawset = deferred("bad_type"), next, rawget, rawset

function globals.next(...)
    local fields, key = ...
    if type(fields) ~= "table" then bad_type(1, "next", "table", ...) end
    return next(contents_of[fields] or fields, key)
end

function globals.pairs(...)
    local fields = ...
    if type(fields) ~= "table" then bad_type(1, "pairs", "table", ...) end
    return next, contents_of[fields] or fields, nil
end

function globals.rawget(...)
    local fields, key = ...
    if type(fields) ~= "table" then bad_type(1, "rawget", "table", ...) end
    if contents_of[fields] then return rawget(contents_of[fields], key) end
    return rawget(...)
end

function globals.rawset(...)
    local fields = ...
    if type(fields) ~= "table" then bad_type(1, "rawset", "table", ...) end
    if contents_of[fields] then error(READ_ONLY, 0) end
    return rawset(...)
end

local function handle(handler, ok, ...)
    if ok then return ok, ... end
    local is_handled, result = check_limits(pcall(handler, (...)))
    if not is_handled then result = "error in error handling" end
    return false, result
end

function globals.xpcall(body, handler)
    return handle(handler, check_limits(pcall(body)))
end

function globals.pcall(...)
    return handle(function(raised) return error_text(raised) or raised end, check_limits(pcall(...)))
end

globals._G = read_only(setmetatable(globals, {
    __index = function(_, name)
        error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
    end,
}))

-- The leading space keeps loadstring from accepting bytecode. The chunk's name must be a live Lua string, because the
-- parser does not protect it from the garbage collector (CVE-2025-49844).
local script, problem = loadstring(" " .. source, "@user_script")
if not script then return "syntax", problem, nil end
if not keys then return "ok", nil, nil end

local safe_source = find(source, "...", 1, true) and call_host("rewrite_varargs", { source }) or source
if safe_source ~= source then
    script, problem = loadstring(" " .. safe_source, "@user_script")
    if not script then return "syntax", problem, nil end
end

local error_line
local function locate(raised)
    for level = 2, 12 do
        local frame = getinfo(level, "Sl")
        if frame and frame.source == "@user_script" then
            error_line = frame.currentline
            break
        end
    end
    if error_text(raised) then return error_text(raised) end
    local text = tostring(raised) -- A metamethod can return any value.
    return "ERR " .. ((type(text) == "string" or type(text) == "number") and text or "unknown error")
end

-- Only the script's own instructions count, so a library function costs the same in Lua as in C. The hook charges an
-- interval to the code that runs at its end. The intervals vary, so that they cannot keep step with a loop.
local instructions, interval, sethook = 0, 5000, debug.sethook
local function count_instructions()
    if getinfo(2, "S").source == "@user_script" then instructions = instructions + interval end
    if instructions > instructions_max then abort("ERR the script exceeded its instruction limit") end
    interval = 2000 + (interval - 2000) * 2918 % 6007
    sethook(count_instructions, "", interval)
end

sethook(count_instructions, "", interval)
local ok, result = xpcall(setfenv(script, globals._G), locate)
sethook()
if not pcall(check_limits, ok, result) then return "abort", abort_reason, nil end
if not ok then return "error", result, error_line or api_line end
return "ok", result, type(result) == "table" and load_file("reply", contents_of)
