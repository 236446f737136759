"""Waits until every node votes. The current launcher cannot: released nodes do not speak its handshake."""

import sys
import time

import paxoskv.sync

deadline = time.monotonic() + 60
with paxoskv.sync.connect(sys.argv[1:], timeout=60) as kv:
    while waiting := [node for node in kv.status() if node.get("joining", True)]:
        assert time.monotonic() < deadline, waiting
        time.sleep(0.05)
