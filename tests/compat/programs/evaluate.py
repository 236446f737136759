"""Evaluates each line of standard input with a blocking client `kv`, and prints the result or the error's name."""

import json
import sys

import paxoskv.sync


def count(times):
    """Increment a counter in a way that is safe only under the lock. Return each new count with its token."""
    seen = []
    for _ in range(times):
        with kv.lock("counter/lock", ttl=60) as lock:
            number = int(kv.get("counter").value or 0) + 1
            kv.put("counter", str(number))
            seen.append((number, lock.token))
    return seen


with paxoskv.sync.connect(sys.argv[1:], timeout=60) as kv:
    names = {"kv": kv, "count": count}
    for line in sys.stdin:
        try:
            result = eval(line, names)
        except paxoskv.PaxosKVError as error:
            result = type(error).__name__
        print(json.dumps(result, default=lambda each: each.decode() if isinstance(each, bytes) else None), flush=True)
