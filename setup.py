"""Builds the package as pure Python or, with PAXOSKV_COMPILE=1, with the hot modules compiled by mypyc.

`make compiled` installs the compiled build in a separate virtual environment, so stale binaries cannot shadow edits.
"""

import os
import sys
from pathlib import Path

from setuptools import setup

# Extensions, built in parallel. All other modules stay interpreted. With mypyc 2.5 these must: the checker (recursive
# types), the client (cancelled calls hang) and the load generator (it awaits while handling an exception, which mypyc
# leaks to other tasks).
GROUPS = {
    "paxos": ["paxoskv/core", "paxoskv/paxos"],
    "raft": ["paxoskv/raft"],
    "server": [
        "paxoskv/server/redis",
        "paxoskv/server/peers/registry.py",
        "paxoskv/server/checkpointer.py",
        "paxoskv/server/clients/connection.py",
        "paxoskv/server/clients/port.py",
        "paxoskv/server/context.py",
        "paxoskv/server/dispatcher.py",
        "paxoskv/server/driver.py",
        "paxoskv/server/loader.py",
        "paxoskv/server/peers/link.py",
        "paxoskv/server/peers/listener.py",
        "paxoskv/server/node.py",
        "paxoskv/server/peers/peers.py",
        "paxoskv/server/clients/request_policy.py",
        "paxoskv/server/monitoring/tracing.py",
        "paxoskv/storage/journal/journal.py",
        "paxoskv/storage/journal/writer.py",
        "paxoskv/transactions/iteration.py",
        "paxoskv/wire/framing.py",
        "paxoskv/wire/paxos.py",
        "paxoskv/wire/tagged.py",
    ],
    "simulator": [
        "paxoskv/sim/engine/call.py",
        "paxoskv/sim/engine/carrier.py",
        "paxoskv/sim/engine/clients.py",
        "paxoskv/sim/engine/disk.py",
        "paxoskv/sim/engine/history.py",
        "paxoskv/sim/engine/injector.py",
        "paxoskv/sim/engine/liveness.py",
        "paxoskv/sim/engine/members.py",
        "paxoskv/sim/engine/mode.py",
        "paxoskv/sim/engine/network.py",
        "paxoskv/sim/engine/paxos.py",
        "paxoskv/sim/engine/raft_invariants.py",
        "paxoskv/sim/engine/raft.py",
        "paxoskv/sim/engine/replica.py",
        "paxoskv/sim/engine/timeline.py",
        "paxoskv/sim/engine/simulation.py",
        "paxoskv/sim/workload.py",
    ],
}
# numbers.py has a 16,384-bit constant that mypyc would inline into C. errors.py uses tuple assignment in class bodies,
# which mypyc does not support. No server runs reference.py, and the time of scripts is spent in Lua. The others define
# classes that msgspec decodes, which need their annotations at run time.
INTERPRETED = {
    "paxoskv/core/cluster/id_agreement.py",
    "paxoskv/core/cluster/layout.py",
    "paxoskv/core/cluster/map.py",
    "paxoskv/core/cluster/membership.py",
    "paxoskv/core/numbers.py",
    "paxoskv/core/errors.py",
    "paxoskv/core/guard.py",
    "paxoskv/core/guard_operations.py",
    "paxoskv/core/message.py",
    "paxoskv/core/results.py",
    "paxoskv/core/transaction.py",
    "paxoskv/core/watch",
    "paxoskv/paxos/messages.py",
    "paxoskv/paxos/reference.py",
    "paxoskv/raft/messages.py",
    "paxoskv/server/redis/atomic/messages.py",
    "paxoskv/server/redis/atomic/process.py",
    "paxoskv/server/redis/scripting",
}


def sources(paths: list[str]) -> list[str]:
    """Return the modules to compile under these paths, including subpackages."""
    found: list[Path] = []
    for path in map(Path, paths):
        found += sorted(path.rglob("*.py"), key=str) if path.is_dir() else [path]
    return [
        str(path) for path in found if path.name != "__init__.py" and not any(map(path.is_relative_to, INTERPRETED))
    ]


# pip also runs this file twice for metadata. Skip the slow mypyc analysis in those runs.
if os.environ.get("PAXOSKV_COMPILE") and "bdist_wheel" in sys.argv:
    from mypyc.build import mypycify

    extensions = mypycify(
        [name for paths in GROUPS.values() for name in sources(paths)],
        separate=[(sources(paths), f"paxoskv_{group}") for group, paths in GROUPS.items()],
        opt_level=os.environ.get("MYPYC_OPT_LEVEL", "2"),
        debug_level="0",
    )
    setup(ext_modules=extensions, options={"build_ext": {"parallel": os.cpu_count()}})
else:
    setup()
