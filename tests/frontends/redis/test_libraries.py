"""Libraries that use scripts and transactions, with their defaults, on real clusters."""

import asyncio
import contextlib
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import aiocache
import dogpile.cache
import limits
import pottery
import pytest
import redis
import redis.asyncio
import redis_lock
from harness.ttl import TTL_EXCESS_S
from harness.waiting import eventually


def through_all_nodes(ports, function, clients_per_node=3):
    """Call the function concurrently with clients of every node, and concatenate its results."""

    def run(port):
        with redis.Redis(port=port) as client:
            return function(client)

    with ThreadPoolExecutor(len(ports) * clients_per_node) as pool:
        return [each for results in pool.map(run, ports * clients_per_node) for each in results]


def test_contended_transactions_are_atomic_and_run_once(ports, redis_client):
    pairs = through_all_nodes(
        ports, lambda client: [client.pipeline().incr("n").incr("n").execute() for _ in range(15)]
    )
    assert sorted(pairs) == [[number, number + 1] for number in range(1, 270, 2)]


def test_continuous_plain_writes_do_not_starve_scripts(ports, redis_client):
    done = threading.Event()

    def increment(client):
        numbers = []
        while not done.is_set():
            numbers.append(client.incr("n"))
        return numbers

    script = "for i = 1, 100000 do end return redis.call('incr', KEYS[1])"
    with ThreadPoolExecutor(1) as pool:
        plain = pool.submit(through_all_nodes, ports, increment)
        try:
            pipeline = redis_client.pipeline(transaction=False)
            for _ in range(10):
                pipeline.incr("n").eval(script, 1, "n")
            numbers = pipeline.execute()
        finally:
            done.set()
    assert numbers == sorted(numbers)
    assert sorted(numbers + plain.result()) == list(range(1, int(redis_client.get("n")) + 1))


def test_watch_loses_no_update(ports, redis_client):
    def increment(pipeline):
        number = int(pipeline.get("n") or 0)
        pipeline.multi()
        pipeline.set("n", number + 1)

    through_all_nodes(ports, lambda client: [client.transaction(increment, "n") for _ in range(5)], 2)
    assert redis_client.get("n") == b"30"


def test_pipelines_and_transactions_of_redis_py_span_keys(ports, redis_client):
    def transfer(pipeline):
        source, target = map(int, pipeline.mget("a", "b"))
        pipeline.multi()
        pipeline.set("a", source - 1).set("b", target + 1)

    def work(client):
        client.transaction(transfer, "a", "b")
        client.pipeline().decr("a").incr("b").execute()
        return [sum(map(int, client.pipeline().get("a").get("b").execute()))]

    redis_client.mset({"a": 100, "b": 0})
    assert through_all_nodes(ports, work, 2) == [100] * 6
    assert redis_client.mget("a", "b") == [b"88", b"12"]


async def test_pipelines_and_transactions_of_redis_py_span_keys_with_asyncio(ports, redis_client):
    async def swap(pipeline):
        first, second = await pipeline.mget("a", "b")
        pipeline.multi()
        pipeline.set("a", second).set("b", first)

    async with redis.asyncio.Redis(port=ports[1]) as client:
        assert await client.pipeline().set("a", 1).incrby("b", 2).execute() == [True, 2]
        await asyncio.gather(*[client.transaction(swap, "a", "b", "absent") for _ in range(3)])
    assert redis_client.mget("a", "b") == [b"2", b"1"]


def test_a_default_pipeline_holds_a_thousand_keys_and_names_the_remedy_for_more(redis_client):
    def fill(count, value):
        pipeline = redis_client.pipeline()
        for number in range(count):
            pipeline.set(f"k{number}", value)
        return pipeline.execute()

    def has_filled():
        try:
            return fill(1000, "old") == [True] * 1000
        except redis.ResponseError as error:
            # A busy machine can need more than a command's three seconds. These writes are safe to repeat.
            if not str(error).startswith(("OVERLOADED ", "UNKNOWN ")):
                raise
            raise AssertionError(error) from error

    eventually(has_filled, timeout_s=30)
    with pytest.raises(redis.ResponseError, match=r"limited to 1000 keys.*pipeline\(transaction=False\)"):
        fill(1001, "new")
    assert redis_client.mget([f"k{number}" for number in range(1001)]) == [b"old"] * 1000 + [None]


MANY = {f"key{number}": [number] for number in range(20)}


def assert_all_expire(client, count):
    lifetimes = [client.ttl(key) for key in client.keys("*key*")]
    assert len(lifetimes) == count
    assert all(0 < seconds <= 300 + TTL_EXCESS_S for seconds in lifetimes)


@pytest.mark.parametrize("backend", ["django.core.cache.backends.redis.RedisCache", "django_redis.cache.RedisCache"])
def test_django_caches_set_many(ports, redis_client, backend):
    """Django's settings are global, so it gets its own process."""
    program = f"""
from django.conf import settings
settings.configure(CACHES={{"default": {{"BACKEND": {backend!r}, "LOCATION": "redis://127.0.0.1:{ports[0]}"}}}})
from django.core.cache import cache
cache.set_many({MANY!r})
assert cache.get_many({list(MANY)!r}) == {MANY!r}
if hasattr(cache, "delete_pattern"):
    assert cache.delete_pattern("key1?") == 10
else:
    cache.delete_many([f"key{{number}}" for number in range(10, 20)])
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)
    assert_all_expire(redis_client, 10)


async def test_aiocache_sets_many_with_a_ttl(ports, redis_client):
    cache = aiocache.Cache(aiocache.Cache.REDIS, port=ports[0])
    async with contextlib.aclosing(cache.client):  # Its own close() calls a deprecated method.
        assert await cache.multi_set(list(MANY.items()), ttl=300)
        assert await cache.multi_get(list(MANY)) == list(MANY.values())
    assert_all_expire(redis_client, len(MANY))


@pytest.mark.parametrize("arguments", [{}, {"redis_expiration_time": 300}], ids=["mset", "pipeline"])
def test_dogpile_sets_and_creates_many(ports, redis_client, arguments):
    region = dogpile.cache.make_region().configure("dogpile.cache.redis", arguments={"port": ports[0], **arguments})
    with region.backend.writer_client:
        region.set_multi(MANY)
        found = region.get_or_create_multi(["key1", "key-a", "key-b"], lambda *keys: [key.upper() for key in keys])
        assert found == [[1], "KEY-A", "KEY-B"]
        assert region.get_multi([*MANY, "key-b"]) == [*MANY.values(), "KEY-B"]
    if arguments:
        assert_all_expire(redis_client, len(MANY) + 2)


def test_the_sliding_window_counter_of_limits_admits_exactly_its_limit(ports, redis_client):
    limit = limits.parse("10/hour")

    def limiter_of(client):
        storage = limits.storage.RedisStorage("redis://", connection_pool=client.connection_pool)
        return limits.strategies.SlidingWindowCounterRateLimiter(storage)

    assert sum(through_all_nodes(ports, lambda client: [limiter_of(client).hit(limit) for _ in range(3)], 2)) == 10
    (current,) = redis_client.keys()
    redis_client.expire(current, 1980)  # The window has ended 27 minutes ago, so 55% of its hits still count.
    limiter = limiter_of(redis_client)
    assert [limiter.hit(limit) for _ in range(6)] == [True] * 5 + [False]
    assert limiter.get_window_stats(limit).remaining == 0
    limiter.clear(limit)
    assert not redis_client.keys()


def test_the_fixed_window_of_limits_admits_exactly_its_limit(ports, redis_client):
    def hit(client):
        storage = limits.storage.RedisStorage("redis://", connection_pool=client.connection_pool)
        limiter = limits.strategies.FixedWindowRateLimiter(storage)
        return [limiter.hit(limits.parse("50/hour"), "user") for _ in range(10)]

    assert sum(through_all_nodes(ports, hit)) == 50
    (key,) = redis_client.keys()
    assert redis_client.get(key) == b"90"
    assert 0 < redis_client.ttl(key) <= 3600 + TTL_EXCESS_S


def test_pottery_generates_ids_and_locks(redis_client):
    ids = pottery.NextID(key="ids", masters={redis_client})
    assert [next(ids) for _ in range(3)] == [1, 2, 3]
    lock, rival = [pottery.Redlock(key="lock", masters={redis_client}, auto_release_time=100) for _ in range(2)]
    with lock:
        assert 0 < lock.locked() <= 100
        assert not rival.acquire(blocking=False)
        lock.extend()
    assert not lock.locked()
    assert rival.acquire(blocking=False)


def test_python_redis_lock_cannot_release_as_the_manual_says(redis_client):
    lock = redis_lock.Lock(redis_client, "lock")
    assert lock.acquire(blocking=False)
    with pytest.raises(redis.ResponseError, match=r"Unknown Redis command.*lpush"):
        lock.release()


def test_the_counter_script_of_django_redis_keeps_64_bits(redis_client):
    assert redis_client.eval("return redis.call('INCRBY', KEYS[1], ARGV[1])", 1, "n", 2**63 - 2) == 2**63 - 2
