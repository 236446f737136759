"""A workload for `power_cut`: a one-node cluster, and a client in the same process that appends to large values.

After change n, a key holds `value_after(n)`. The client reports n once that change is acknowledged.
"""

import json
import os
import random
import sys
import threading
import time

import paxoskv.sync
from paxoskv.cli import main
from paxoskv.core import features

KEYS = [f"key {number}" for number in range(5)]
CHANGES = 200
KILLED = 9
_LIFE = 12
"""Changes after which a key is deleted. The next change writes it anew."""


def value_after(changes):
    life, appends = divmod(changes, _LIFE)
    return random.Random(life).randbytes(5000) + b"+" * appends if appends else None


def change_values(endpoint, acknowledged):
    rng, counts = random.Random(1), dict.fromkeys(KEYS, 0)
    try:
        with paxoskv.sync.connect(endpoint, timeout=30) as kv:
            while features.SHORT_ACCEPTS not in kv.status()[0].get("features", ()):
                time.sleep(0.05)
            for key in rng.choices(KEYS, k=CHANGES):
                counts[key] += 1
                if counts[key] % _LIFE == 0:
                    kv.delete(key)
                elif counts[key] % _LIFE == 1:
                    kv.put(key, value_after(counts[key]))
                else:
                    kv.append(key, b"+")
                os.pwrite(acknowledged, json.dumps({key: counts[key]}).encode(), 0)
        os._exit(KILLED)
    finally:
        os._exit(1)


if __name__ == "__main__":
    endpoint, path, *arguments = sys.argv[1:]
    threading.Thread(target=change_values, args=(endpoint, os.open(path, os.O_WRONLY | os.O_CREAT, 0o644))).start()
    main(arguments)
