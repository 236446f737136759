"""The worker's answers to scripts, compared byte for byte with those of a real Redis, and the worker's memory."""

import asyncio
import json
import re
import socket
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from paxoskv.frontends.redis import replies
from paxoskv.frontends.redis.atomic import process
from paxoskv.frontends.redis.atomic.messages import KeyCopy, Program, Refusal, Request, Script
from paxoskv.frontends.redis.atomic.worker import respond
from paxoskv.frontends.redis.scripting import sandbox

MIB = 1024 * 1024
_, *SECTIONS = re.split(r"^\[(\w+)]$", Path(__file__).with_name("scripts.txt").read_text(), flags=re.MULTILINE)
GROUPS = {name: text.strip().splitlines() for name, text in zip(SECTIONS[::2], SECTIONS[1::2], strict=True)}


def script(source, *arguments):
    return Script(source.encode(), [b"k"], list(arguments))


def request(*steps, protocol=2, value=None):
    return Request({b"k": KeyCopy(value, 0, 0)}, [Program(list(steps), protocol, [b"k"], len(steps) > 1)], 1, MIB)


def assert_same_answer(port, step, protocol=2):
    commands = [[b"HELLO", b"%d" % protocol], [b"FLUSHALL"], [b"EVAL", step.source, b"1", b"k", *step.arguments]]
    with socket.create_connection(("127.0.0.1", port), timeout=60) as connection, connection.makefile("rb") as stream:
        connection.sendall(b"".join(map(replies.bulks, [*commands, [b"QUIT"]])))
        expected = stream.read().partition(replies.OK)[2].removesuffix(replies.OK)
    assert respond(request(step, protocol=protocol)).replies == [expected], step


@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("group", GROUPS)
def test_scripts_are_answered_as_by_redis(port_of_7_0, group, protocol):
    for source in GROUPS[group]:
        assert_same_answer(port_of_7_0, script(source), protocol)


ROUND_TRIP = "return cjson.encode(cjson.decode(ARGV[1]))"
DOCUMENTS = st.recursive(
    st.none() | st.booleans() | st.floats() | st.integers() | st.text(max_size=5),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=3), inner, max_size=4),
    max_leaves=8,
)
FRAGMENTS = st.sampled_from([*'{}[],:"\\ \0-+.01exXpu', "true", "null", "inf", "nan", "\\ud83d", "\\ude00", '"a"'])


@given(text=DOCUMENTS.map(json.dumps) | st.lists(FRAGMENTS, max_size=8).map("".join))
def test_any_json_is_decoded_and_encoded_as_by_redis(port_of_7_0, text):
    for ending in (b"", b"\0"):  # Python's parser is not given a text with a NUL.
        assert_same_answer(port_of_7_0, script(ROUND_TRIP, text.encode() + ending))


@pytest.mark.parametrize("ending", [b"", b"\0"])
@pytest.mark.parametrize("last", [b"", b"\\udc80", b"\\\\ud83d\\ude00", b"\\ud83d\\\\\\ude00", b"\\x"])
def test_long_strings_are_converted_as_by_redis(port_of_7_0, last, ending):
    content = (json.dumps("я😀\\u/\0\x7f\n")[1:-1].encode() + "я😀".encode() * 50 + b"\xff\x80\t") * 300
    assert_same_answer(port_of_7_0, script(ROUND_TRIP, b'{"a":"%b","a":["%b"]}%b' % (last, content, ending)))


@pytest.mark.interpreted
@pytest.mark.parametrize(
    ("source", "document", "instructions_max"),
    [
        (ROUND_TRIP, "привет мир " * 2000, 5000),
        (ROUND_TRIP, json.dumps([{"a": "b"}] * 5000), 5000),
        ("return #cjson.decode(ARGV[1])", [1, "2024-01-01T00:00:00Z", {"a": None}] * 2000, 5000),
        (ROUND_TRIP, [1] * 10_000, 70 * 10_000),
        ("for i = 1, 10000 do local n = math.random(10) end return 1", None, 80 * 10_000),
    ],
    ids=["escapes", "nested", "decoding", "numbers", "random"],
)
def test_library_functions_run_few_lua_instructions(monkeypatch, source, document, instructions_max):
    lua = sandbox._new_state()
    lua.execute(b"""
        local sethook, create = debug.sethook, coroutine.create
        local function count() total = (total or 0) + 100 end
        function debug.sethook() sethook(count, "", 100) end
        function coroutine.create(body) local thread = create(body) sethook(thread, count, "", 100) return thread end
    """)
    fresh, states = sandbox._new_state, [lua]
    monkeypatch.setattr(sandbox, "_new_state", lambda: states.pop() if states else fresh())
    [reply] = respond(request(script(source, json.dumps(document).encode()))).replies
    assert reply[:1] in b"$:"
    assert lua.globals()[b"total"] <= instructions_max


@pytest.mark.interpreted
@pytest.mark.parametrize(
    "call",
    [
        "math.random(10)",
        "math.randomseed(i)",
        "next(t)",
        "pairs(t)",
        "rawget(t, 1)",
        "rawset(t, 1, 1)",
        "pcall(type, 1)",
        "cjson.encode(1)",
        "cjson.decode('1')",
        "redis.log(0, 'a')",
        "redis.sha1hex('a')",
        "redis.error_reply('a')",
        "redis.call('ping')",
    ],
)
def test_only_the_scripts_own_instructions_count(monkeypatch, call):
    monkeypatch.setattr(sandbox, "INSTRUCTIONS_MAX", 120_000)
    loop = f"local t = {{1}} for i = 1, ARGV[1] do {call} end return 1"
    assert respond(request(script(loop, b"10000"))).replies == [b":1\r\n"]
    assert "instruction limit" in respond(request(script(loop, b"120000"))).replies[0].reason


INCR = "local n = redis.call('incr', KEYS[1]) "


@pytest.mark.parametrize("start", [2**53, 2**60, -(2**60), 2**63 - 2])
@pytest.mark.parametrize(
    "source",
    [
        "return redis.call('incr', KEYS[1])",
        "return redis.pcall('incr', KEYS[1])",
        INCR + "return n",
        "redis.call('exists', KEYS[1]) " + INCR + "redis.call('get', KEYS[1]) return ({n})[1]",
        "local before = tonumber(redis.call('get', KEYS[1])) " + INCR + "assert(n >= before) return n",
        "local before = redis.call('get', KEYS[1]) " + INCR + "return before == ARGV[1] and n",
    ],
)
def test_the_last_integer_reply_keeps_64_bits_and_the_script_takes_effect_once(source, start):
    response = respond(request(script(source, b"%d" % start), value=b"%d" % start))
    assert (response.replies, response.writes[b"k"].value) == ([b":%d\r\n" % (start + 1)], b"%d" % (start + 1))


def test_each_script_of_a_transaction_keeps_64_bits():
    response = respond(request(*[script(INCR + "return n")] * 2, value=b"%d" % 2**60))
    assert response.replies == [b"*2\r\n:%d\r\n:%d\r\n" % (2**60 + 1, 2**60 + 2)]


def test_random_numbers_do_not_hide_where_an_integer_came_from():
    step = script(INCR + "return math.random(2) == 1 and n or 2^60")
    answers = {respond(request(step, value=b"%d" % 2**60)).replies[0] for _ in range(60)}
    assert answers == {b":%d\r\n" % 2**60, b":%d\r\n" % (2**60 + 1)}


@pytest.mark.parametrize("result", ["n >= 2^60 and 2^60 or n", "n == 2^60 and n or 0"])
def test_an_integer_of_unclear_origin_is_refused_without_effect(result):
    response = respond(request(script(f"{INCR} return {result}"), value=b"%d" % 2**60))
    assert "cannot tell whether" in response.replies[0].reason
    assert not response.writes


def test_large_replies_end_a_batch():
    programs = [Program([[b"GET", b"k"]], 2, [b"k"])] * 64
    assert len(respond(Request({b"k": KeyCopy(bytes(MIB), 0, 0)}, programs, 1, MIB), lambda: 0).replies) == 1


def test_a_batch_ends_after_20_ms_of_cpu_time():
    programs = [Program([[b"GET", b"k"]], 2, [b"k"])] * 10
    cpu_time = iter([5.0, 5.01, 5.019, 5.021, *[5.03] * 7]).__next__
    assert len(respond(Request({b"k": KeyCopy(b"v", 0, 0)}, programs, 1, MIB), cpu_time).replies) == 3


def shared(count):
    return f"local s, t = ('x'):rep(1e6), {{}} for i = 1, {count} do t[i] = s end "


def doubled(leaf):
    return f"local t = {leaf} for i = 1, 60 do t = {{t, t}} end "


TOO_LARGE, NO_MEMORY = "reply exceeds the limit", "memory limit of 64 MiB"
BALLAST = "local ballast = {} for i = 1, 55 do ballast[i] = redis.call('get', KEYS[1]) .. i collectgarbage() end "
HUGE = "local s = ('\\n'):rep(5e6) collectgarbage() s = s .. s .. s .. s .. s collectgarbage() "
REFUSED = [
    ([script(shared(900) + "return t")], TOO_LARGE),
    ([script(shared(900) + "return {map=t}")], TOO_LARGE),
    ([script(shared(900) + "for i = 1, #t do t[i] = {err=s} end return t")], TOO_LARGE),
    ([script(doubled("{}") + "return t")], TOO_LARGE),
    ([script(shared(1) + "t[2] = t return t")], TOO_LARGE),
    ([script(shared(40) + "return t")] * 9, TOO_LARGE),
    ([[b"PING"], [b"MGET", *[b"k"] * 900]], TOO_LARGE),
    ([script(shared(900) + "pcall(redis.call, 'mset', unpack(t))")], NO_MEMORY),
    ([script("local t = {} for i = 1, 900 do t[i] = 'k' end redis.pcall('mget', unpack(t))")], NO_MEMORY),
    ([script("local t = {} for i = 1, 900 do t[i] = redis.call('getrange', 'k', i, -1) end")], NO_MEMORY),
    ([script(HUGE + "redis.call('echo', s)")], NO_MEMORY),
    ([script(shared(900) + "pcall(cjson.encode, t)")], NO_MEMORY),
    ([script(doubled("('x'):rep(1e4)") + "cjson.encode(t)")], NO_MEMORY),
    ([script(BALLAST + "pcall(cjson.decode, '[' .. ('[],'):rep(3e5) .. '1]')")], NO_MEMORY),
]
SMALL_TABLES = "local t = {} for i = 1, 765000 do t[i] = {} end "
DECODE = "return #cjson.decode(ARGV[1])"
LITTER = [
    [script(SMALL_TABLES)],
    [script(DECODE, json.dumps([{"a": number} for number in range(90_000)]).encode())],
]
ANSWERED = [
    *LITTER,
    [script(DECODE, json.dumps(dict.fromkeys(range(400_000), 0), separators=(",", ":")).encode())],
    [script(BALLAST + shared(66) + "return t")],
    [script(shared(900) + "redis.log(redis.LOG_DEBUG, unpack(t)) return {hidden=t}")],
    [script(shared(900) + "return redis.sha1hex(unpack(t))")],
    [script(shared(900) + "return unpack(t)")],
    [script(HUGE + "error({err=s})")],
    [script(HUGE + "return {{ok=s}, {ok=s}}")],
    [
        script(shared(60) + "return t"),
        script("local t = {} for i = 1, 30 do t[i] = 'k' end redis.call('mget', unpack(t))"),
    ],
    [script("return ARGV", *[b"%02d" % number + bytes(MIB) for number in range(62)])],
    [script("return ARGV[1]", bytes(63 * MIB))],
]
LARGEST = [([script("return 1", bytes(64 * MIB))], NO_MEMORY), *[(steps, None) for steps in ANSWERED]]


@pytest.mark.parametrize(
    ("cases", "mib_max"),
    [
        pytest.param([(steps, None) for steps in LITTER], 160, id="small tables"),
        pytest.param(REFUSED, 160, id="refused"),
        pytest.param(REFUSED + LARGEST, 320, id="as in the sizing rule"),
    ],
)
@pytest.mark.interpreted
@pytest.mark.skipif(not Path("/proc/self/status").exists(), reason="reads the peak memory from /proc")
async def test_the_worker_stays_within_its_documented_memory(monkeypatch, cases, mib_max):
    started, spawn = [], process._spawn
    monkeypatch.setattr(process, "_spawn", lambda channel: started.append(spawn(channel)) or started[-1])
    patient = "from paxoskv.frontends.redis.atomic import worker; worker.CPU_S_MAX = 60; main()"
    monkeypatch.setattr(process, "_MAIN", process._MAIN.replace("main()", patient))
    worker, idle_mib = process.WorkerProcess(), 0
    try:
        for steps, reason in cases:
            [reply] = (await worker.evaluate(request(*steps, value=bytes(MIB)))).replies
            assert reason in reply.reason if reason else not isinstance(reply, Refusal)
            await worker.evaluate(request([b"PING"]))  # The worker has dropped the previous request by now.
            status = await asyncio.to_thread(Path(f"/proc/{started[0].pid}/status").read_text)
            peak_mib, now_mib = (int(size) // 1024 for size in re.findall(r"Vm(?:HWM|RSS):\s*(\d+)", status))
            idle_mib = max(idle_mib, now_mib)
    finally:
        await worker.close()
    print(f"peak: {peak_mib} MiB, idle: {idle_mib} MiB")
    assert peak_mib <= mib_max
    assert idle_mib <= 56
