"""Redis clients on the host: a load that lists its acknowledged writes, and a check that they survived."""

import itertools
import random
import threading
from typing import NamedTuple

import redis
from machine.qemu import GUEST, WAIT_S_MAX, wait_for
from redis.backoff import NoBackoff
from redis.retry import Retry

_WRITERS = 8
_KEYS_PER_READ = 50


def connect(port=7401, timeout_s=WAIT_S_MAX):
    """Return a client of paxoskv-0 that never resends a command."""
    return redis.Redis(GUEST, port, socket_timeout=timeout_s, retry=Retry(NoBackoff(), 0))


def wait_for_reply(*command, port=7401):
    """Send a command until it succeeds, and return the reply."""

    def attempt():
        try:
            # qemu accepts a connection before the guest does, and may then never answer.
            with connect(port, timeout_s=10) as client:
                return [client.execute_command(*command)]
        except redis.RedisError as error:
            raise AssertionError(f"{command[0]} failed: {error}") from error

    return wait_for(attempt)[0]


class Write(NamedTuple):
    number: int
    keys: list[str]


def _value(number, key):
    rng = random.Random(f"{number} {key}")
    return b"%d " % number + rng.randbytes(rng.choice([10, 10, 200, 3000, 20000]))


class Load:
    """Creates keys, overwrites keys and writes pairs in transactions. Each key has one writer and rising numbers."""

    def __init__(self):
        self.acknowledged = []
        self._numbers = itertools.count(1)
        self._stopping = threading.Event()
        self._threads = [threading.Thread(target=self._write, daemon=True) for _ in range(_WRITERS)]

    def __enter__(self):
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *error):
        self._stopping.set()
        for thread in self._threads:
            thread.join()

    def _write(self):
        while not self._stopping.is_set():
            # A write that failed may still take effect later, so its keys are not written again.
            prefix = next(self._numbers)
            try:
                with connect() as client:
                    while not self._stopping.is_set():
                        number, slot = next(self._numbers), f"{prefix}:{random.randrange(20)}"
                        choices = [f"new:{number}"], [f"old:{slot}"], [f"left:{slot}", f"right:{slot}"]
                        [keys] = random.choices(choices, weights=(3, 5, 2))
                        words = [word for key in keys for word in (key, _value(number, key))]
                        assert client.execute_command("MSET" if keys[1:] else "SET", *words)
                        self.acknowledged.append(Write(number, keys))
            except redis.RedisError:
                self._stopping.wait(0.1)


def find_lost(acknowledged):
    """Return the writes that paxoskv-0 has lost. Fail on a value that nobody wrote, or on half of a transaction."""
    keys, numbers = sorted({key for write in acknowledged for key in write.keys}), {}
    for start in range(0, len(keys), _KEYS_PER_READ):
        batch = keys[start : start + _KEYS_PER_READ]
        for key, value in zip(batch, wait_for_reply("MGET", *batch), strict=True):
            numbers[key] = 0 if value is None else int(value.split(b" ")[0])
            assert value in (None, _value(numbers[key], key)), f"{key} has a value that nobody wrote"
    for write in acknowledged:
        assert len({numbers[key] for key in write.keys}) == 1, f"{write.keys} hold half of a transaction"
    return [write for write in acknowledged if numbers[write.keys[0]] < write.number]
