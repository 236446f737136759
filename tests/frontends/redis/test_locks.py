"""The locks of client libraries, which are released and extended by scripts."""

import threading
import time
from collections.abc import Iterator

import pytest
import redis
import redis.asyncio
from harness.ttl import TTL_EXCESS_MS, TTL_EXCESS_S
from redis.exceptions import LockNotOwnedError
from redis.lock import Lock

IF_OWN = 'if redis.call("get",KEYS[1]) == ARGV[1] then return redis.call(%s) else return 0 end'
RELEASE = IF_OWN % '"del",KEYS[1]'
PROLONG = IF_OWN % '"pexpire",KEYS[1],ARGV[2]'
OWNED = "local token = redis.call('get', KEYS[1]) if not token or token ~= ARGV[1] then return 0 end "
EXTEND = """
    local expiration = redis.call('pttl', KEYS[1])
    if not expiration then
        expiration = 0
    end
    if expiration < 0 then
        return 0
    end
    local newttl = ARGV[2]
    if ARGV[3] == "0" then
        newttl = ARGV[2] + expiration
    end
    %s
    redis.call('pexpire', KEYS[1], newttl)
    return 1
"""
SET_EACH = """
    -- Update the entry for each provided key.
    for i, key in ipairs(KEYS) do
        redis.call("set", key, ARGV[1], "PX", ARGV[2])
    end
    return #KEYS
"""
SCRIPTS = {
    "release": RELEASE,
    "prolong": PROLONG,
    "release without else": "if redis.call('get',KEYS[1])==ARGV[1] then return redis.call('del',KEYS[1]) end return 0",
    "prolong without else": PROLONG.replace("else return 0 end", "end return 0"),
    "release of redis-semaphore": """
        local key = KEYS[1]
        local identifier = ARGV[1]
        if redis.call('get', key) == identifier then
            return redis.call('del', key)
        end
        return 0
    """,
    "refresh of redis-semaphore": """
        local key = KEYS[1]
        local identifier = ARGV[1]
        local lockTimeout = ARGV[2]
        local value = redis.call('get', key)
        if value == identifier then
            redis.call('pexpire', key, lockTimeout)
            return 1
        end
        return 0
    """,
    "release of redis-py": OWNED + "redis.call('del', KEYS[1]) return 1",
    "reacquire of redis-py": OWNED
    + "if tonumber(ARGV[2]) > 0 then redis.call('pexpire', KEYS[1], ARGV[2]) end return 1",
    "reacquire of valkey-py": OWNED + "redis.call('pexpire', KEYS[1], ARGV[2]) return 1",
    "extend of redis-py": OWNED + EXTEND % "if tonumber(newttl) <= 0 then return 1 end",
    "extend of valkey-py": OWNED + EXTEND % "",
    "acquire of redlock": 'for i, key in ipairs(KEYS) do if redis.call("exists", key) == 1 then return 0 end end'
    + SET_EACH,
    "extend of redlock": 'for i, key in ipairs(KEYS) do if redis.call("get", key) ~= ARGV[1] then return 0 end end'
    + SET_EACH,
    "release of redlock": """
        local count = 0
        for i, key in ipairs(KEYS) do
            -- Only remove entries for *this* lock value.
            if redis.call("get", key) == ARGV[1] then
                redis.pcall("del", key)
                count = count + 1
            end
        end
        return count
    """,
}


@pytest.fixture
def both(redis_client: redis.Redis, real_port: int) -> Iterator[tuple[redis.Redis, redis.Redis]]:
    with redis.Redis(port=real_port) as real:
        real.flushall()
        yield redis_client, real


@pytest.mark.parametrize("name", SCRIPTS)
def test_lock_scripts_match_redis(both: tuple[redis.Redis, redis.Redis], name: str) -> None:
    """Compares the reply, value and TTL for each state of the key."""
    states = ({}, {"value": "token"}, {"value": "token", "px": 60_000}, {"value": "other", "px": 60_000})
    arguments = [("100000", "0"), ("100000", "1")]
    if "redlock" not in name and "release" not in name:  # These reject or ignore a negative TTL.
        arguments += [("-10", "0"), ("-10", "1"), ("-80000", "0")]
    cases = {f"{state} {values}": (state, values) for state in states for values in arguments}

    def run(client: redis.Redis) -> dict[str, object]:
        pipeline = client.pipeline(transaction=False)
        for key, (state, _) in cases.items():
            if state:
                pipeline.set(key, **state)
        pipeline.execute()
        for key, (_, values) in cases.items():
            pipeline.eval(SCRIPTS[name], 1, key, "token", *values).get(key).pttl(key)
        replies = pipeline.execute()
        ttls = [ttl if ttl < 0 else round(ttl / 20_000) for ttl in replies[2::3]]
        return {key: rest for key, *rest in zip(cases, replies[0::3], replies[1::3], ttls, strict=True)}

    assert run(both[0]) == run(both[1])


def test_a_lock_of_redis_py_is_acquired_extended_reacquired_and_released(
    ports: list[int], redis_client: redis.Redis
) -> None:
    with redis.Redis(port=ports[1]) as other:
        mine, theirs = redis_client.lock("lock", timeout=50), other.lock("lock", timeout=50)
        assert mine.acquire()
        assert not theirs.acquire(blocking=False)
        assert mine.extend(100)
        assert 140_000 < other.pttl("lock") <= 150_000 + TTL_EXCESS_MS
        assert mine.extend(70, replace_ttl=True)
        assert 60_000 < other.pttl("lock") <= 70_000 + TTL_EXCESS_MS
        assert mine.reacquire()
        assert 40_000 < other.pttl("lock") <= 50_000 + TTL_EXCESS_MS
        mine.release()
        assert theirs.acquire(blocking=False)
        theirs.release()
        assert not redis_client.exists("lock")


def test_a_former_holder_cannot_change_the_lock(ports: list[int], redis_client: redis.Redis) -> None:
    with redis.Redis(port=ports[1]) as other:
        late, theirs = redis_client.lock("lock", timeout=0.01), other.lock("lock", timeout=50)
        assert late.acquire()
        assert theirs.acquire()
        for call in (late.reacquire, lambda: late.extend(10), late.release):
            with pytest.raises(LockNotOwnedError):
                call()
        assert theirs.owned()
        assert 40_000 < other.pttl("lock") <= 50_000 + TTL_EXCESS_MS
        theirs.release()


def test_a_lock_is_exclusive_across_nodes(ports: list[int], redis_client: redis.Redis) -> None:
    """Each client increments a counter with a separate read and write."""
    redis_client.set("n", 0)

    def run(port: int) -> None:
        with redis.Redis(port=port) as client:
            for _ in range(20):
                with client.lock("lock", timeout=50, sleep=0.001):
                    client.set("n", int(client.get("n") or 0) + 1)

    threads = [threading.Thread(target=run, args=(port,)) for port in ports]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert redis_client.get("n") == b"60"


async def test_the_lock_of_the_asyncio_client_works(ports: list[int], redis_client: redis.Redis) -> None:
    async with redis.asyncio.Redis(port=ports[2]) as client:
        async with client.lock("lock", timeout=50) as lock:
            assert await lock.extend(10)
            assert redis_client.exists("lock")
        assert not redis_client.exists("lock")


def test_concurrent_extensions_all_take_effect(ports: list[int], redis_client: redis.Redis) -> None:
    """Each extension adds to the TTL that it reads."""
    redis_client.set("lock", "token", px=100_000)

    def run(port: int) -> None:
        with redis.Redis(port=port) as client:
            for _ in range(50):
                assert client.eval(Lock.LUA_EXTEND_SCRIPT, 1, "lock", "token", 100_000, "0") == 1

    threads = [threading.Thread(target=run, args=(port,)) for port in ports]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert 15_000_000 < redis_client.pttl("lock") <= 15_100_000 + TTL_EXCESS_MS


def test_a_script_is_sent_again_to_a_node_that_does_not_know_it(redis_client: redis.Redis) -> None:
    text = RELEASE + " -- " + str(time.time_ns())
    script = redis_client.register_script(text)
    assert redis_client.script_exists(script.sha) == [False]
    with pytest.raises(redis.exceptions.NoScriptError):
        redis_client.evalsha(script.sha, 1, "lock", "token")
    redis_client.set("lock", "token")
    assert script(keys=["lock"], args=["token"]) == 1
    assert redis_client.script_exists(script.sha, "0" * 40) == [True, False]
    assert redis_client.evalsha(script.sha.upper(), 1, "lock", "token") == 0


def test_a_lock_script_releases_several_keys(redis_client: redis.Redis) -> None:
    redis_client.mset({"a": "token", "b": "token", "c": "other"})
    assert redis_client.eval(SCRIPTS["release of redlock"], 3, "a", "b", "c", "token") == 2
    assert redis_client.mget("a", "b", "c") == [None, None, b"other"]


INCREMENT = "return redis.call('INCRBY', KEYS[1], ARGV[1])"


@pytest.mark.parametrize(
    "script",
    [
        INCREMENT,
        f"local exists = redis.call('EXISTS', KEYS[1]) if (exists == 1) then {INCREMENT} else return false end",
    ],
    ids=["any", "existing"],
)
def test_the_counters_of_django_redis_count_as_in_redis(both: tuple[redis.Redis, redis.Redis], script: str) -> None:
    """If its script fails, django-redis falls back to GET and SET, which loses increments."""
    for client in both:
        client.set("n", 5, ex=100)
        assert client.eval(script, 1, "n", -7) == -2
        assert client.ttl("n") > 0
        assert (client.eval(script, 1, "absent", 3), client.get("absent")) == (
            (3, b"3") if script == INCREMENT else (None, None)
        )
        client.set("n", "text")
        with pytest.raises(redis.ResponseError, match="not an integer"):
            client.eval(script, 1, "n", 1)


def test_the_lock_of_coredis_is_extended_as_in_redis(both: tuple[redis.Redis, redis.Redis]) -> None:
    script = """
        local token = redis.call('get', KEYS[1])
        if not token or token ~= ARGV[1] then return 0 end
        local expiration = redis.call('pttl', KEYS[1])
        if not expiration then expiration = 0 end
        if expiration < 0 then return 0 end
        redis.call('pexpire', KEYS[1], expiration + ARGV[2])
        return 1
    """
    for client in both:
        client.set("lock", "own", ex=1000)
        assert [client.eval(script, 1, "lock", token, 1_000_000) for token in ("other", "own")] == [0, 1]
        assert 1500 < client.ttl("lock") <= 2000 + TTL_EXCESS_S
