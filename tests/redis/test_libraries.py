"""Libraries that use scripts and transactions, with their defaults, on real clusters."""

import threading
from concurrent.futures import ThreadPoolExecutor

import limits
import pottery
import pytest
import redis
import redis_lock


def through_all_nodes(ports, function, clients_per_node=3):
    """Call the function concurrently with clients of every node, and concatenate its results."""

    def run(port):
        with redis.Redis(port=port) as client:
            return function(client)

    with ThreadPoolExecutor(len(ports) * clients_per_node) as pool:
        return [each for results in pool.map(run, ports * clients_per_node) for each in results]


@pytest.mark.extended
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


def test_a_transaction_over_several_keys_changes_nothing_and_names_the_remedy(redis_client):
    def write(pipeline):
        pipeline.multi()
        pipeline.set("a", 1)

    for attempt in (
        redis_client.pipeline().set("a", 1).incr("b").execute,
        redis_client.pipeline().set("a", 1).dbsize().execute,
        lambda: redis_client.transaction(write, "b"),
        lambda: redis_client.transaction(write, "a", "b"),
    ):
        with pytest.raises(redis.ResponseError, match=r"pipeline\(transaction=False\)"):
            attempt()
    assert redis_client.mget("a", "b") == [None, None]
    assert redis_client.transaction(write, "a") == [True]


def test_the_fixed_window_of_limits_admits_exactly_its_limit(ports, redis_client):
    def hit(client):
        storage = limits.storage.RedisStorage("redis://", connection_pool=client.connection_pool)
        limiter = limits.strategies.FixedWindowRateLimiter(storage)
        return [limiter.hit(limits.parse("50/hour"), "user") for _ in range(10)]

    assert sum(through_all_nodes(ports, hit)) == 50
    (key,) = redis_client.keys()
    assert redis_client.get(key) == b"90"
    assert 0 < redis_client.ttl(key) <= 3600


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
    with pytest.raises(redis.ResponseError, match="several keys"):
        lock.release()


def test_the_counter_script_of_django_redis_keeps_64_bits(redis_client):
    assert redis_client.eval("return redis.call('INCRBY', KEYS[1], ARGV[1])", 1, "n", 2**63 - 2) == 2**63 - 2
