"""Waits until every node votes and, if its release has cluster ids, knows the id."""

import sys
import time

import paxoskv.sync

deadline = time.monotonic() + 60
with paxoskv.sync.connect(sys.argv[1:], timeout=60) as kv:
    while waiting := [node for node in kv.status() if node.get("joining", True) or not node.get("cluster_id", True)]:
        assert time.monotonic() < deadline, waiting
        time.sleep(0.05)
