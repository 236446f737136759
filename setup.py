"""The build: plain Python; or, with PAXOSKV_COMPILE=1 in the environment, what is hot compiled by mypyc.

The same sources, compiled from their annotations. `make compiled` makes such a build in a
virtual environment of its own, where no binary can outlive the sources that it came from.
"""

import os
import sys
from pathlib import Path

from setuptools import setup

# Extensions that are built side by side. Whatever is not named stays interpreted, and may be mixed freely with the
# rest: what is not hot; the checker, whose recursive types mypyc 2.5 does not survive; the client, whose cancelled
# calls hang; and the load generator, which awaits while an exception is on its way (mypyc hands that to other tasks).
GROUPS = {
    "paxos": ["paxoskv/core", "paxoskv/cluster", "paxoskv/records", "paxoskv/paxos"],
    "raft": ["paxoskv/raft"],
    "server": [
        "paxoskv/redis",
        "paxoskv/server/peer_registry.py",
        "paxoskv/server/checkpointer.py",
        "paxoskv/server/client_connection.py",
        "paxoskv/server/clients.py",
        "paxoskv/server/context.py",
        "paxoskv/server/dispatcher.py",
        "paxoskv/server/driver.py",
        "paxoskv/server/loader.py",
        "paxoskv/server/peer_link.py",
        "paxoskv/server/peer_listener.py",
        "paxoskv/server/node.py",
        "paxoskv/server/peers.py",
        "paxoskv/server/request_policy.py",
        "paxoskv/server/tracing.py",
        "paxoskv/storage/journal.py",
        "paxoskv/storage/writer.py",
        "paxoskv/wire/framing.py",
        "paxoskv/wire/paxos.py",
        "paxoskv/wire/tagged.py",
    ],
    "simulator": [
        "paxoskv/sim/disk.py",
        "paxoskv/sim/history.py",
        "paxoskv/sim/members.py",
        "paxoskv/sim/mode.py",
        "paxoskv/sim/network.py",
        "paxoskv/sim/paxos.py",
        "paxoskv/sim/properties.py",
        "paxoskv/sim/raft.py",
        "paxoskv/sim/replica.py",
        "paxoskv/sim/timeline.py",
        "paxoskv/sim/simulation.py",
        "paxoskv/workload.py",
    ],
}
# numbers.py: mypyc folds its constant of 16,384 bits into C. errors.py: it assigns several attributes at once in the
# bodies of its classes, which mypyc does not know; nothing in it is hot. The others are classes of msgspec,
# which reads their annotations.
INTERPRETED = {
    "paxoskv/cluster/id_agreement.py",
    "paxoskv/cluster/layout.py",
    "paxoskv/cluster/map.py",
    "paxoskv/cluster/membership.py",
    "paxoskv/core/numbers.py",
    "paxoskv/core/errors.py",
    "paxoskv/core/message.py",
    "paxoskv/core/results.py",
    "paxoskv/paxos/messages.py",
    "paxoskv/raft/messages.py",
    "paxoskv/redis/atomic/messages.py",
    "paxoskv/redis/atomic/process.py",
}


def sources(paths: list[str]) -> list[str]:
    """The modules of a group, those of packages within packages too."""
    found: list[str] = []
    for path in map(Path, paths):
        found += sorted(map(str, path.rglob("*.py"))) if path.is_dir() else [str(path)]
    return [name for name in found if name not in INTERPRETED and not name.endswith("__init__.py")]


# pip runs this file twice more, to ask what it needs and is called, and compiling begins with half a minute of mypyc.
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
