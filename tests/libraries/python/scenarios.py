"""The Python scenarios; ../catalog.py describes their form. Usage: python scenarios.py PORT NAME

This runs in the environment of requirements.txt. Each scenario imports only its own library.
"""

import asyncio
import contextlib
import sys
import traceback

import redis

WRONG_RESULT = 3
HOST, PORT = "127.0.0.1", int(sys.argv[1])
URL = f"redis://{HOST}:{PORT}"
SCENARIOS = {}


def works(name):
    return lambda function: SCENARIOS.setdefault(name, function)


fails = works


def connect(**options):
    return redis.Redis(HOST, PORT, **options)


def assert_admits_three(is_admitted):
    assert [bool(is_admitted()) for _ in range(5)] == [True, True, True, False, False]


def assert_excludes(lock, rival):
    assert lock.acquire(blocking=False)
    assert not rival.acquire(blocking=False)
    lock.release()
    assert rival.acquire(blocking=False)


# The client


@works("redis-py")
def use_redis_py():
    client = connect()
    assert client.pipeline().set("a", 1).incrby("b", 2).execute() == [True, 2]
    assert client.mget("a", "b") == [b"1", b"2"]
    assert_excludes(client.lock("lock", timeout=60), client.lock("lock", timeout=60))


@fails("redis-py: pub/sub")
def publish_with_redis_py():
    subscriber = connect().pubsub()
    subscriber.subscribe("news")
    subscriber.get_message(timeout=10)
    assert connect().publish("news", "hello") == 1


# Sessions and caches


def django_cache(backend):
    from django.conf import settings
    from django.core.cache import cache

    settings.configure(CACHES={"default": {"BACKEND": backend, "LOCATION": URL}})
    return cache


@works("Django")
def use_django():
    cache = django_cache("django.core.cache.backends.redis.RedisCache")
    cache.set_many({"a": 1, "b": 2, "c": 3})
    cache.delete_many(["a", "b"])
    assert cache.get_many(["a", "b", "c"]) == {"c": 3}


def delete_by_pattern(count):
    cache = django_cache("django_redis.cache.RedisCache")
    for start in range(0, count, 100):
        cache.set_many({f"old{number}": number for number in range(start, min(start + 100, count))})
    cache.set("new", 1)
    assert cache.delete_pattern("old*", itersize=1000) == count
    assert cache.get_many(["old0", "new"]) == {"new": 1}


@works("django-redis")
def use_django_redis():
    delete_by_pattern(10)


@fails("django-redis: many keys")
def delete_many_keys_with_django_redis():
    delete_by_pattern(1001)


@works("aiocache")
def use_aiocache():
    from aiocache import Cache

    async def use():
        cache = Cache(Cache.REDIS, endpoint=HOST, port=PORT)
        await cache.multi_set([("a", 1), ("b", 2)], ttl=60)
        assert await cache.multi_get(["a", "b"]) == [1, 2]

    asyncio.run(use())
    assert connect().ttl("a") > 0


@works("dogpile.cache")
def use_dogpile():
    from dogpile.cache import make_region

    region = make_region().configure("dogpile.cache.redis", arguments={"url": URL})
    region.set_multi({"a": 1, "b": 2})
    assert region.get_or_create_multi(["a", "c"], lambda *keys: [key.upper() for key in keys]) == [1, "C"]
    assert region.get_multi(["b", "c"]) == [2, "C"]


@works("Flask-Session")
def use_flask_session():
    import flask
    from flask_session import Session

    app = flask.Flask(__name__)
    app.config.update(SESSION_TYPE="redis", SESSION_REDIS=connect(), TESTING=True)
    Session(app)

    @app.get("/")
    def count():
        flask.session["visits"] = flask.session.get("visits", 0) + 1
        return str(flask.session["visits"])

    first, second = app.test_client(), app.test_client()
    assert [browser.get("/").text for browser in (first, first, second, first)] == ["1", "2", "1", "3"]


# Rate limiters and circuit breakers


def limit_with(strategy):
    import limits

    limiter = limits.strategies.STRATEGIES[strategy](limits.storage.storage_from_string(URL))
    assert_admits_three(lambda: limiter.hit(limits.parse("3/day"), strategy))


@works("limits")
def use_limits():
    limit_with("fixed-window")
    limit_with("sliding-window-counter")


@fails("limits: moving window")
def use_a_moving_window():
    limit_with("moving-window")


@works("Flask-Limiter")
def use_flask_limiter():
    import flask
    from flask_limiter import Limiter

    app = flask.Flask(__name__)
    app.get("/")(lambda: "hello")
    Limiter(lambda: "user", app=app, default_limits=["3/day"], storage_uri=URL)
    assert [app.test_client().get("/").status_code for _ in range(5)] == [200, 200, 200, 429, 429]


@fails("pyrate-limiter")
def use_pyrate_limiter():
    from pyrate_limiter import Duration, Limiter, Rate, RedisBucket

    limiter = Limiter(RedisBucket.init([Rate(3, Duration.HOUR)], connect(), "bucket"))
    assert_admits_three(lambda: limiter.try_acquire("user", blocking=False))


@fails("throttled-py")
def use_throttled():
    from throttled import Throttled, rate_limiter, store

    limiter = Throttled(quota=rate_limiter.per_hour(3), store=store.RedisStore(server=URL))
    assert_admits_three(lambda: not limiter.limit("user").limited)


@works("pybreaker")
def use_pybreaker():
    from pybreaker import STATE_CLOSED, CircuitBreaker, CircuitBreakerError, CircuitRedisStorage

    breaker, observer = [
        CircuitBreaker(fail_max=2, state_storage=CircuitRedisStorage(STATE_CLOSED, connect())) for _ in range(2)
    ]
    for expected in ("closed", "open"):
        with contextlib.suppress(ZeroDivisionError, CircuitBreakerError):
            breaker.call(lambda: 1 / 0)
        assert observer.current_state == expected


# Locks


@works("pottery")
def use_pottery():
    from pottery import NextID, Redlock

    ids = NextID(key="ids", masters={connect()})
    assert [next(ids) for _ in range(3)] == [1, 2, 3]
    assert_excludes(*[Redlock(key="lock", masters={connect()}, auto_release_time=60) for _ in range(2)])


@fails("pottery: containers")
def use_containers_of_pottery():
    from pottery import RedisDict, RedisList, RedisSet

    assert RedisDict({"a": 1}, redis=connect())["a"] == 1
    assert RedisList([1], redis=connect())[0] == 1
    assert 1 in RedisSet({1}, redis=connect())


@works("redlock-py")
def use_redlock():
    from redlock import Redlock

    locks = Redlock([URL], retry_count=1)
    lock = locks.lock("a", 60_000)
    assert lock
    assert not locks.lock("a", 60_000)
    locks.unlock(lock)
    assert locks.lock("a", 60_000)


@works("celery-singleton")
def use_celery_singleton():
    from celery import Celery
    from celery_singleton import Singleton

    app = Celery(broker="memory://")
    app.conf.singleton_backend_url = URL

    @app.task(base=Singleton)
    def report(number):
        pass

    first = report.delay(1).id
    assert report.delay(1).id == first
    assert report.delay(2).id != first
    report.apply([1])  # Running the task releases its lock.
    assert report.delay(1).id != first


@fails("python-redis-lock")
def use_python_redis_lock():
    from redis_lock import Lock

    assert_excludes(Lock(connect(), "a"), Lock(connect(), "a"))


@fails("portalocker")
def use_portalocker():
    from portalocker import RedisLock

    with RedisLock("a", connection=connect(decode_responses=True)):
        assert connect().pubsub_numsub("a") == [(b"a", 1)]


# Feature flags, schedulers and queues


@fails("launchdarkly-server-sdk")
def use_launchdarkly():
    """Create only the store. An SDK client would contact LaunchDarkly."""
    from ldclient.feature_store import CacheConfig
    from ldclient.integrations import Redis
    from ldclient.versioned_data_kind import FEATURES

    store = Redis.new_feature_store(url=URL, caching=CacheConfig.disabled())
    store.init({FEATURES: {"a": {"key": "a", "version": 1}}})
    store.upsert(FEATURES, {"key": "a", "version": 2})
    assert store.get(FEATURES, "a", lambda flag: flag)["version"] == 2
    assert list(store.all(FEATURES, lambda flags: flags)) == ["a"]


@fails("APScheduler")
def use_apscheduler():
    from apscheduler.jobstores.redis import RedisJobStore
    from apscheduler.schedulers.background import BackgroundScheduler

    scheduler = BackgroundScheduler(jobstores={"default": RedisJobStore(host=HOST, port=PORT)}, timezone="UTC")
    scheduler.start(paused=True)
    scheduler.add_job("time:time", "interval", hours=1, id="job")
    assert [job.id for job in scheduler.get_jobs()] == ["job"]
    scheduler.remove_job("job")


@fails("celery-redbeat")
def use_redbeat():
    from celery import Celery, schedules
    from redbeat import RedBeatScheduler, RedBeatSchedulerEntry

    app = Celery(broker="memory://")
    app.conf.redbeat_redis_url = URL
    RedBeatSchedulerEntry("report", "tasks.report", schedules.schedule(60), app=app).save()
    assert "report" in RedBeatScheduler(app=app).schedule


@fails("rq")
def use_rq():
    from rq import Queue, SimpleWorker

    queue = Queue(connection=connect())
    job = queue.enqueue("math.sqrt", 4)
    SimpleWorker([queue], connection=queue.connection).work(burst=True)
    assert job.return_value() == 2


try:
    SCENARIOS[sys.argv[2]]()
except AssertionError:
    traceback.print_exc()
    sys.exit(WRONG_RESULT)
