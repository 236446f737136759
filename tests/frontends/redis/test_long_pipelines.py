"""Long random pipelines, which run as batches of every kind, get the replies that a real Redis gives."""

import contextlib
import random

import pytest
from frontends.redis.test_like_redis import RawConnection, alike, pipelined

LATER = 4_000_000_000
VALUES = ["0", "7", "-3", "text", "2.5", str(2**63 - 2), "x" * 300]
SCRIPTS = [
    "return redis.pcall('incr', KEYS[1])",
    "return {redis.call('get', KEYS[1]), redis.call('exists', KEYS[2])}",
    "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1], KEYS[2]) end return -1",
    "redis.call('set', KEYS[2], ARGV[1], 'EX', 90000) return redis.call('append', KEYS[1], 1)",
    "redis.call('set', KEYS[1], 1) return redis.call('del', KEYS[1])",
]
READS = ["GET {k}", "GET {k}", "STRLEN {k}", "EXISTS {k}", "TYPE {k}", "GETRANGE {k} 1 2", "MGET {k} {l} {m}"]
READS += ["EXISTS {k} {l} {k}", "TOUCH {k} {l}", "MGET {k}", "PING"]
BLIND = ["SET {k} {v}", "SET {k} {v} EX 90000", "INCR {k}", "INCRBY {k} -2", "APPEND {k} 1", "SETRANGE {k} 2 5"]
BLIND += ["DEL {k}", "UNLINK {k} {l} {k}", "MSET {k} {v} {l} 1 {k} 2", "EXPIRE {k} 80000", f"EXPIREAT {{k}} {LATER}"]
OTHERS = ["SET {k} {v} NX", "SET {k} {v} XX GET", "SET {k} {v} KEEPTTL", "GETSET {k} {v}", "GETDEL {k}", "PERSIST {k}"]
OTHERS += ["GETEX {k} EX 70000", "EXPIRE {k} 60000 NX", "INCRBYFLOAT {k} 0.5", "MSETNX {k} 1 {l} {v}", "RENAME {k} {l}"]
OTHERS += ["COPY {k} {l} REPLACE", "INCRBY {k} x", "SET {k} {v} EX 0"]
RARE = ["PEXPIRE {k} 0", "SET {k} {v} PXAT 1", "KEYS k1*", "NOPE {k}", "GET", "WATCH {k} {l}", "WATCH {k}", "UNWATCH"]
TIMES = ["TTL {k}", "EXPIRETIME {k}"]
# Each stretch of a pipeline draws from one list, because one command of another kind changes how a batch commits.
MIXES = [READS + TIMES, BLIND, ["SET {k} {v}"], ["INCR {k}"], READS + BLIND + OTHERS + TIMES]


def draw_pipeline(rng, key_count):
    keys = [f"k{number}" for number in range(key_count)]

    def draw(forms):
        first, second, third = rng.choices(keys, k=3)
        return rng.choice(forms).format(k=first, l=second, m=third, v=rng.choice(VALUES)).split()

    commands = []
    for _ in range(12):
        forms, job_share = rng.choice(MIXES), rng.choice((0, 0, 0.05, 0.5))
        for _ in range(rng.choice((3, 30, 100))):
            if rng.random() >= job_share:
                commands.append(draw(RARE if rng.random() < 0.02 else forms))
            elif rng.random() < 0.5:
                commands.append(["EVAL", rng.choice(SCRIPTS), "2", *draw(["{k} {l} {v}"])])
            else:
                commands += [["MULTI"], *[draw(READS + BLIND + OTHERS) for _ in range(rng.randrange(4))], ["EXEC"]]
        commands += [draw(RARE) for _ in range(rng.randrange(2))]
    commands += [[name, key] for key in keys for name in ("GET", "TTL")]
    return [[word.encode() for word in command] for command in commands]


@pytest.mark.parametrize("order", [b"FULL", b"KEY"])
@pytest.mark.parametrize("key_count", [1, 4, 150])
@pytest.mark.parametrize("seed", range(2))
def test_replies_to_a_long_pipeline_match_redis(ports, port_of_7_0, seed, key_count, order):
    commands = [[b"FLUSHALL"], *draw_pipeline(random.Random(f"{seed} {key_count}"), key_count)]
    with contextlib.closing(RawConnection(ports[0])) as ours, contextlib.closing(RawConnection(port_of_7_0)) as real:
        assert ours(b"CLIENT", b"ORDER", order) == b"+OK\r\n"
        replies = zip(commands, pipelined(ours, commands), pipelined(real, commands), strict=True)
    for position, (command, reply, expected) in enumerate(replies):
        assert alike(command[0], reply, expected), f"{position}: {command}: {reply!r}, Redis says {expected!r}"
