"""Checks every client operation against an empty cluster, then prints the keys of the nodes' status."""

import math
import sys

import pytest

import paxoskv.sync


def key_paths(mapping):
    for key, value in mapping.items():
        yield key
        if isinstance(value, dict):
            yield from (f"{key}.{path}" for path in key_paths(value) if not path[0].isdigit())


with paxoskv.sync.connect(sys.argv[1:], timeout=60) as kv:
    assert kv.get("k") == (None, 0)
    version = kv.put("k", "v", if_version=0)
    assert kv.get("k") == (b"v", version)
    with pytest.raises(paxoskv.ConditionFailed):
        kv.put("k", "other", if_version=0)
    with pytest.raises(paxoskv.NotAnInteger):
        kv.incr("k")
    assert kv.cas("k", "v", "w") > version
    assert kv.swap("k", "5").old == b"w"
    assert kv.incr("k", -7).value == -2
    assert kv.append("k", "0").length == 3
    kv.expire("k", 3600)
    assert 0 < kv.ttl("k") <= 3601
    version = kv.persist("k")
    assert kv.ttl("k") == math.inf
    assert list(kv.scan()) == [(b"k", b"-20", version)]
    assert kv.delete("k")
    assert kv.ttl("k") is None
    print(*{path for node in kv.status() for path in key_paths(node)}, sep="\n")
