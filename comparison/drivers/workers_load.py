"""`paxoskv bench --workers`, with another system's Python client. Arguments: its name, an address, a `Load` as JSON.

The keys must have been preloaded. Each client has its library's default settings, apart from the timeout.
"""

import contextlib
import functools
import importlib
import json
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, Final

from paxoskv.core.errors import OutcomeUnknown, PaxosKVError
from paxoskv.tools.load import workers
from paxoskv.tools.load.plan import Plan

_SHARED_FIELDS: Final = (
    *("clients", "keys", "value_size", "read_ratio", "distribution", "prefix"),
    *("driver", "warmup_s", "pause_s", "timeout_s", "seed"),
)


@dataclass(frozen=True, slots=True)
class _Store:
    """Adapts a client's methods to the workers' loop, which counts a call as failed if it raises PaxosKVError."""

    read: Callable[[bytes], object]
    write: Callable[[bytes, bytes], object]
    errors: tuple[type[Exception], ...]

    def get(self, key: bytes) -> object:
        try:
            return self.read(key)
        except self.errors as error:
            raise OutcomeUnknown(repr(error)) from None

    def put(self, key: bytes, value: bytes) -> object:
        try:
            return self.write(key, value)
        except self.errors as error:
            raise OutcomeUnknown(repr(error)) from None

    def incr(self, key: bytes) -> object:
        raise NotImplementedError("this load only gets and puts")


def _open_redis(redis: Any, host: str, port: int, timeout_s: float) -> tuple[Any, _Store]:
    client = redis.Redis(host, port, socket_timeout=timeout_s)
    return client, _Store(client.get, client.set, (redis.RedisError,))


def _open_etcd(pyetcd: Any, host: str, port: int, timeout_s: float) -> tuple[Any, _Store]:
    client = pyetcd.client(host, port, timeout=timeout_s)
    errors = (pyetcd.Etcd3Exception, importlib.import_module("grpc").RpcError)
    return client, _Store(client.get, client.put, errors)


_OPENERS: Final = {"redis": _open_redis, "pyetcd": _open_etcd}


@contextlib.contextmanager
def _connect(library: Any, plan: Plan) -> Iterator[_Store]:
    host, _, port = plan.endpoints[0].rpartition(":")
    client, store = _OPENERS[library.__name__](library, host, int(port), plan.timeout_s)
    with contextlib.closing(client):
        store.get(b"probe")  # Both libraries connect on their first call, which must not count as latency.
        yield store


def main() -> None:
    """Measure, and print the result as JSON."""
    name, address, load = sys.argv[1], sys.argv[2], json.loads(sys.argv[3])
    if load["op"] != "put" or load["fill"]:
        sys.exit("this load only gets and puts keys, and does not preload them")
    plan = Plan([address], duration_s=load["seconds"], timeline=True, **{each: load[each] for each in _SHARED_FIELDS})

    @functools.cache
    def announce_once() -> None:
        print("measuring", file=sys.stderr, flush=True)

    # The library is imported before the fork, as paxoskv's client is.
    connect = functools.partial(_connect, importlib.import_module(name))
    try:
        print(json.dumps(workers.run(plan, lambda _: announce_once(), connect).to_json()))
    except PaxosKVError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
