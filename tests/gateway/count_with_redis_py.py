"""Increments counters with redis-py in its default settings. test_stock_clients.py has the protocol."""

import json
import sys
import threading
import time
from collections.abc import Callable

import redis

CALLS_FOR_PROGRESS = 10
PIPELINE_LENGTH = 4

Call = Callable[[list[str]], list[int]]
"""Increments the keys, and returns their new values."""


class Worker(threading.Thread):
    """Repeats one call on keys of its own."""

    def __init__(self, call: Call, *names: str) -> None:
        super().__init__()
        self.call, self.keys = call, [f"app/redis-py/{name}" for name in names]
        self.is_stopping = False
        self.successes = 0
        self.errors: list[str] = []
        self.replies: dict[str, list[int]] = {key: [] for key in self.keys}

    def run(self) -> None:
        while not self.is_stopping:
            try:
                for key, value in zip(self.keys, self.call(self.keys), strict=True):
                    self.replies[key].append(value)
                self.successes += 1
            except Exception as error:
                self.errors.append(f"{self.keys[0]}: {type(error).__name__}: {error}")
                print(self.errors[-1], file=sys.stderr)
                time.sleep(0.05)


def main(address: str, lua: str) -> None:
    # `Redis.from_url` would not get the constructor's retries, which are what could double a write.
    host, _, port = address.rpartition(":")
    client = redis.Redis(unix_socket_path=address) if address.startswith("/") else redis.Redis(host, int(port))

    def batch(transaction: bool) -> Call:
        def call(keys: list[str]) -> list[int]:
            pipeline = client.pipeline(transaction=transaction)
            for key in keys:
                pipeline.incr(key)
            return pipeline.execute()

        return call

    script = client.register_script(lua)
    workers = [
        Worker(lambda keys: [client.incr(keys[0])], "incr"),
        Worker(batch(transaction=False), *["pipeline"] * PIPELINE_LENGTH),
        Worker(batch(transaction=True), "multi", "multi"),
        Worker(batch(transaction=True), "multi-a", "multi-b"),
        Worker(script, "script"),
        Worker(script, "script-a", "script-b"),
    ]
    for worker in workers:
        worker.start()
    for line in sys.stdin:
        targets = {worker: worker.successes + CALLS_FOR_PROGRESS for worker in workers}
        while any(worker.successes < target for worker, target in targets.items()):
            time.sleep(0.005)
        print(line, end="", flush=True)
    for worker in workers:
        worker.is_stopping = True
    for worker in workers:
        worker.join()
    errors = [error for worker in workers for error in worker.errors]
    replies = {key: values for worker in workers for key, values in worker.replies.items()}
    calls = sum(worker.successes for worker in workers) + len(errors)
    print(json.dumps({"calls": calls, "errors": errors, "replies": replies}))


if __name__ == "__main__":
    main(*sys.argv[1:])
