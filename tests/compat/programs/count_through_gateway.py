"""Counts with redis-py until standard input ends. Any error, and any lost or doubled write, is fatal.

Each input line is a barrier, as in `record_load.py`. The arguments are a key prefix and the gateway's Unix socket.
"""

import contextlib
import select
import sys

import redis

ROUNDS_PER_BARRIER = 3
PAUSE_S = 0.1
WARM_UP_ATTEMPTS_MAX = 30

prefix, path = sys.argv[1:]
client = redis.Redis(unix_socket_path=path, socket_timeout=60)
# A MULTI on several keys needs the script worker, whose start on a busy machine can outlast a command.
for _ in range(WARM_UP_ATTEMPTS_MAX):
    with contextlib.suppress(redis.ResponseError):
        client.pipeline().incr(f"{prefix}/warm/a").incr(f"{prefix}/warm/b").execute()
        break
count, barrier = 0, None
while True:
    count += 1
    assert client.incr(f"{prefix}/single") == count
    assert client.pipeline().incr(f"{prefix}/a").incr(f"{prefix}/b").execute() == [count, count]
    if count == barrier:
        print("progress", flush=True)
    if select.select([sys.stdin], [], [], PAUSE_S)[0]:
        if not sys.stdin.readline():
            break
        barrier = count + ROUNDS_PER_BARRIER
