"""Out-of-range, oversized and deeply nested input gives a script error. It never crashes the worker."""

import pytest
from lupa.lua51 import LuaRuntime

from paxoskv.frontends.redis.atomic.messages import Program, Refusal, Request, Script
from paxoskv.frontends.redis.atomic.process import WorkerProcess
from paxoskv.frontends.redis.scripting import varargs

# Before adding a function, read its C source for arguments that it trusts.
REACHABLE = {
    "_G": "assert collectgarbage error gcinfo getmetatable ipairs next pairs pcall rawequal rawget rawset select "
    "setmetatable tonumber tostring type unpack xpcall",
    "cjson": "decode encode",
    "math": "abs acos asin atan atan2 ceil cos cosh deg exp floor fmod frexp ldexp log log10 max min mod modf pow rad "
    "random randomseed sin sinh sqrt tan tanh",
    "redis": "call error_reply log pcall replicate_commands sha1hex status_reply",
    "string": "byte char find format gfind gmatch gsub len lower match rep reverse sub upper",
    "table": "concat foreach foreachi getn insert maxn remove setn sort",
}
LONG_PATTERN = "local s, p = ('a'):rep(3e5), ('a?'):rep(3e5) "
PARAMETERS = ", ".join(f"p{number}" for number in range(50))
BAD_INPUT = {
    "return {unpack({}, 0, 2^31 - 1)}": "too many results to unpack",
    **{
        LONG_PATTERN + call: "pattern too complex"
        for call in ("s:find(p)", "s:match(p)", "s:gmatch(p)()", "string.gfind(s, p)()", "s:gsub(p, '', 1)")
    },
    LONG_PATTERN + "getmetatable('').__index.find(s, p)": "pattern too complex",
    f"local function f({PARAMETERS}, ...) return 1 + f(...) end f()": "overflow|memory limit",
    "local function f() ('a'):gsub('a', f) end f()": "stack overflow",
    "local function f() table.sort({1, 2}, f) end f()": "stack overflow",
    "local t = setmetatable({}, {__index = function(t, k) return t[k] end}) return t.a": "stack overflow",
    "error(setmetatable({}, {__tostring = function(t) return t end, __concat = function() end}))": "unknown error",
    "error(setmetatable({}, {__tostring = error}))": "error in error handling|stack overflow",
    "getmetatable('').__index.sub = type return {err = 'intact\\n'}": "intact",
    "select(2, pairs(math)).floor = math.cos unpack({}, 0, 2^31 - 1)": "too many results to unpack",
    "local t = {} for i = 1, 1e5 do t = {t} end return t": "nested too deeply",
    "local t = {} for i = 1, 1e5 do t = {map = {t}} end return t": "nested too deeply",
    "local t = {} for i = 1, 1e5 do t = {t} end cjson.encode(t)": "excessive nesting",
    "cjson.decode(('['):rep(1e5))": "too many nested",
    "return " + "(" * 100_000: "too many syntax levels",
    "return [" + "=" * 1_000_000 + "[": "unfinished long string",
    "\x1bLuaQ": "unexpected symbol",
    "string.byte(('a'):rep(1e5), 1, -1)": "string slice too long",
    "string.format('%999999d', 1)": "invalid format",
    "string.rep(('a'):rep(1e6), 2^31 - 1)": "memory limit",
    "('a'):match(('()'):rep(1e5))": "too many captures",
}


@pytest.fixture
async def evaluate():
    """Runs a script in a worker process, and returns its reply as text. A crash raises WorkerFailed."""
    worker = WorkerProcess()

    async def evaluate(source):
        program = Program([Script(source.encode(), [], [])], 2, [])
        [reply] = (await worker.evaluate(Request({}, [program], 1, 1024))).replies
        return f"-ERR {reply.reason}" if isinstance(reply, Refusal) else reply.decode("latin-1")

    yield evaluate
    await worker.close()


async def test_scripts_reach_only_the_reviewed_functions(evaluate):
    reply = await evaluate("""
        local names = {}
        for library, members in pairs(_G) do
            for name, member in pairs(type(members) == 'table' and members or {}) do
                if type(member) == 'function' then names[#names + 1] = library .. '.' .. name end
            end
        end
        return {ok = table.concat(names, ' ')}
    """)
    assert set(reply[1:].split()) == {f"{each}.{name}" for each, names in REACHABLE.items() for name in names.split()}


async def test_bad_input_is_a_script_error(evaluate):
    for source, messages in BAD_INPUT.items():
        reply = await evaluate(source)
        assert reply.startswith("-"), source[:200]
        assert any(message in reply for message in messages.split("|")), (source[:200], reply[:200])


async def test_every_function_survives_extreme_arguments(evaluate):
    # These two can only run into the CPU or memory limit: they count up to their argument.
    skipped = ("string.rep", "table.insert")
    for name in [f"{each}.{name}" for each, names in REACHABLE.items() for name in names.split()]:
        if name not in skipped:
            reply = await evaluate(f"""
                local values = {{0, -1, 2^31 - 1, -2^31, 2^63, -1/0, 0/0, '', 'step', '%', {{1, 2}}, type}}
                for _, a in ipairs(values) do for _, b in ipairs(values) do for _, c in ipairs(values) do
                    pcall({name}, a, b, c)
                end end end
                return 1
            """)
            assert reply == ":1\r\n" or "Unknown Redis command" in reply, name


@pytest.mark.parametrize(
    ("source", "count"),
    [
        (b"function f(a, b, c, ...) g(...) end function t:f(a, b, ...) g(...) end function f(a, b, c, d, e) end", 0),
        (b"x = 'function(a, b, c, d, ...) g(...) end' -- function(a, b, c, d, ...) g(...) end", 0),
        (b"function f(a, b, c, d, ...) return function(...) g(...) end end g(...)", 0),
        (b"function t:f(a, b, c, ...) if a then g(...) end end", 1),
        (b"--[ comment\rfunction f(a, b, c, d, --)\n ...) x = function(a, b, c, d, ...) g(...) end g(...) end", 2),
    ],
)
def test_only_functions_with_many_parameters_that_use_varargs_are_rewritten(source, count):
    assert varargs.rewrite(source).count(b"(...) local ") == count


@pytest.mark.parametrize(
    "source",
    [
        "local function f(a, b, c, d, ...) error('bad' .. ..., 2) end\nlocal x = f(1, 2, 3, 4, 5)",
        "local function f(a, b, c, d, ...) return a + 1, ... end local x = f()",
        "local function f(a,\nb, c, d --[[,]],\n...\n) error(...) end local x = f(1, 2, 3, 4, 'line')",
        "local select, __varargs = 1, 2 local function f(a, b, c, d, ...) return...end return f(1, 2, 3, 4, 5, 6)",
        "local function f(a, b, c, arg, ...) return type(arg), (...), ... end return f(1, 2, 3, 4)",
        "local function f(a, b, c, d, ...) return arg.n, function(...) return ... end == a end return f(1, 2, 3, 4, 5)",
        "local function f(a, b, c, d, ...) (g)(a) local x = ... --[[ ]] -- (\n (g)(x) return ... + (1), ..... 'x' end "
        "return f(1, 2, 3, 4, 5)",
        "local function f(a, b, c, d, ...) return ... -- (\n, ... --[[ ]] + --[[ ]] (1) end return f(1, 2, 3, 4, 5)",
        "local t = {} function t:f(a, a, c, ...) do return self == t, a, select('#', ...) end end "
        "return t:f(1, 2, 3, nil)",
        f"local function f({PARAMETERS}, ...) return {PARAMETERS}, ... end return f(unpack({{}}, 1, 52))",
    ],
)
def test_a_rewritten_function_behaves_as_the_original(source):
    def outcome(text):
        run = LuaRuntime().eval("function(text) g = type return pcall(assert(loadstring(text, '@script'))) end")
        return run(text)

    assert outcome(varargs.rewrite(source.encode())) == outcome(source.encode())
