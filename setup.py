"""Builds the package as pure Python or, with PAXOSKV_COMPILE=1, with the hot modules compiled by mypyc.

Use `make wheel` for the latter. `make compiled` installs that wheel into `.venv-compiled`. The build is never editable,
because a stale shared library would shadow edited source.

The C optimiser takes most of the build's time, so the three lists below sort the modules into three kinds:

    Compiled and optimised   Those that run for each request or batch, in either mode. This is the default for a new
                             module in a folder of COMPILED.
    Compiled only            Moves, recovery, most background work and tracing (UNOPTIMISED).
    Interpreted              All others, including the simulators. INTERPRETED has those within compiled folders.

MYPYC_OPT_LEVEL=0 turns the optimiser off everywhere, for a quicker build that is fit only for tests. tests/compiled
requires identical traces from both builds in both simulators, and runs `paxoskv verify` on the wheel in both modes.

Compiled code has these limits:

- An interpreted class cannot inherit from a compiled one.
- Annotations are checked at run time, so casts must be true and unvalidated input must be typed `object`.
- Narrowed types are checked at run time too. After `self.x = None`, reading `self.x` in the same function raises
  TypeError if a call or another task has set the attribute meanwhile. Put the assignment into a method. The same holds
  after `is not None` or `isinstance`: read the attribute once, into a local.
- A generator keeps its locals after it has ended. Drop the reference to the generator, or its locals may close a cycle
  that holds a request.
- It must not await in `except` or `finally`: mypyc 2.5 leaks the exception to other tasks.
- Two `except` clauses in one function must not bind compiled exception classes to the same name: mypyc gives the name
  the first class as its type.
- msgspec classes do not work compiled. Nor can msgspec decode into a compiled NamedTuple with a union field, because
  the annotation is lost.
"""

import os
import re
import sys
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from setuptools import setup
from setuptools.command.build_ext import build_ext

# Files and folders under paxoskv/. With mypyc 2.5 these cannot be added: the checker (recursive types), the client
# (cancelled calls hang) and the load generator (it awaits while handling an exception, which mypyc leaks to other
# tasks).
COMPILED = [
    "core",
    "frontends/connections.py",
    "frontends/redis",
    "frontends/resources.py",
    "frontends/stalls.py",
    "paxos",
    "raft",
    "server/checkpointer.py",
    "server/clients/admission.py",
    "server/clients/connection.py",
    "server/clients/port.py",
    "server/clients/request_policy.py",
    "server/clients/transactions.py",
    "server/context.py",
    "server/dispatcher.py",
    "server/driver.py",
    "server/loader.py",
    "server/monitoring/tracing.py",
    "server/node.py",
    "server/peers/clocks.py",
    "server/peers/cluster_time.py",
    "server/peers/link.py",
    "server/peers/listener.py",
    "server/peers/outgoing.py",
    "server/peers/peers.py",
    "storage/journal/journal.py",
    "storage/journal/writer.py",
    "transactions",
    "wire/checksums.py",
    "wire/framing.py",
    "runtime/client_socket.py",
    "runtime/output_backlog.py",
    "runtime/pauses.py",
    "wire/paxos.py",
    "wire/tagged.py",
]
# Exceptions to COMPILED.
INTERPRETED = [
    # These define classes that msgspec decodes, which need their annotations at run time.
    "core/cluster/id_agreement.py",
    "core/cluster/layout.py",
    "core/cluster/map.py",
    "core/cluster/membership.py",
    "core/guard.py",
    "core/guard_operations.py",
    "core/message.py",
    "core/results.py",
    "core/transaction.py",
    "core/watch",
    "paxos/messages.py",
    "raft/messages.py",
    "frontends/redis/atomic/messages.py",
    "frontends/redis/atomic/process.py",
    "transactions/notes.py",
    # mypyc would inline a 16,384-bit constant into C.
    "core/numbers.py",
    # mypyc does not support tuple assignment in class bodies.
    "core/errors.py",
    # Interpreted modules subclass these errors, and this draft.
    "core/lost_votes.py",
    "frontends/redis/atomic/draft.py",
    # These run rarely, or spend their time in Lua or in the transaction layer.
    "core/describe.py",
    "paxos/describe.py",
    "paxos/reference.py",
    "raft/describe.py",
    "frontends/redis/atomic/batch.py",
    "frontends/redis/atomic/executor.py",
    "frontends/redis/atomic/requests.py",
    "frontends/redis/atomic/worker.py",
    "frontends/redis/commands/client.py",
    "frontends/redis/commands/cluster.py",
    "frontends/redis/commands/globs.py",
    "frontends/redis/commands/metadata.py",
    "frontends/redis/commands/renaming.py",
    "frontends/redis/commands/scripts.py",
    "frontends/redis/commands/server.py",
    "frontends/redis/commands/transactions.py",
    "frontends/redis/scripting",
]
# Compiled without the C optimiser, which takes most of the build's time. These are off the request path, but they
# subclass compiled classes, or compiled code calls them directly.
UNOPTIMISED = [
    "core/address.py",
    "core/cluster/reconfiguration.py",
    "core/limits.py",
    "core/listings.py",
    "paxos/feed",
    "paxos/maintain/anti_entropy.py",
    "paxos/maintain/bootstrap.py",
    "paxos/maintain/catch_up.py",
    "paxos/maintain/hinted_handoff.py",
    "paxos/maintain/orphan_promises.py",
    "paxos/maintain/sweeps.py",
    "paxos/maintain/table_trimmer.py",
    "paxos/move",
    "paxos/recovery.py",
    "raft/recovery.py",
    "raft/snapshot.py",
    "server/monitoring/tracing.py",
    "frontends/redis/commands/jobs.py",
    "frontends/redis/commands/keyspace.py",
    "frontends/redis/commands/versions.py",
    "frontends/redis/cursors.py",
    "frontends/redis/script_cache.py",
    "frontends/redis/session.py",
    "frontends/redis/topology.py",
    "frontends/redis/watched.py",
]

MERGED = Path("build/merged")
# The function that runs a module's body, once. These are a quarter of the generated code.
MODULE_BODY = re.compile(r"^(?=char CPyDef_\w*__top_level__\(void\) \{)", re.MULTILINE)
RUNS_ONCE = """
#ifdef __clang__
#define RUNS_ONCE __attribute__((optnone, noinline))
#else
#define RUNS_ONCE __attribute__((optimize("O0")))
#endif
"""


def is_listed(module: Path, names: list[str]) -> bool:
    return any(module.is_relative_to(Path("paxoskv", name)) for name in names)


def compiled_modules() -> list[Path]:
    modules = (path for path in sorted(Path("paxoskv").rglob("*.py")) if path.name != "__init__.py")
    return [path for path in modules if is_listed(path, COMPILED) and not is_listed(path, INTERPRETED)]


def merge_by_folder(c_files: list[str]) -> list[str]:
    """Merge the modules' C files into one per folder, and one for all unoptimised modules.

    Each file parses the same large header, and the C compiler inlines only within a file.
    """
    others = {Path(name).name: name for name in c_files}
    merged: defaultdict[Path, str] = defaultdict(lambda: RUNS_ONCE)
    for path in compiled_modules():
        c_file = Path(others.pop(f"__native_{'___'.join(path.with_suffix('').parts)}.c"))
        unit = "unoptimised" if is_listed(path, UNOPTIMISED) else "-".join(path.parent.parts[1:])
        merged[MERGED / f"{unit}.c"] += MODULE_BODY.sub("RUNS_ONCE ", c_file.read_text())
    MERGED.mkdir(exist_ok=True)
    for c_file, text in merged.items():
        c_file.write_text(text)
    return [*map(str, merged), *others.values()]


class BuildInParallel(build_ext):
    """Compiles the files of one extension in parallel. setuptools alone runs only whole extensions in parallel."""

    def build_extensions(self) -> None:
        compile_serially = self.compiler.compile

        def compile_file(name: str, extra_postargs: list[str], **options: object) -> str:
            path = Path(name)
            if path.parent == MERGED:  # The other files are small.
                print(f"  compiling {path.name}", flush=True)
            level = ["-O0"] if path.stem == "unoptimised" else []
            return compile_serially([name], extra_postargs=[*extra_postargs, *level], **options)[0]

        def compile_files(names: list[str], **options: object) -> list[str]:
            largest_first = sorted(names, key=os.path.getsize, reverse=True)
            return list(pool.map(lambda name: compile_file(name, **options), largest_first))

        self.compiler.compile = compile_files
        with ThreadPoolExecutor(self.parallel) as pool:
            super().build_extensions()


# pip also runs this file twice for metadata. Skip the slow mypyc analysis in those runs.
if os.environ.get("PAXOSKV_COMPILE") and "bdist_wheel" in sys.argv:
    from mypyc.build import mypycify

    print(f"  translating {len(compiled_modules())} modules to C", flush=True)
    # One library, because mypyc then knows every subclass. It calls methods directly and omits most checks for
    # undefined attributes, so the code is both smaller and faster.
    library, *loaders = mypycify(
        [str(path) for path in compiled_modules()],
        group_name="paxoskv",
        multi_file=True,
        opt_level=os.environ.get("MYPYC_OPT_LEVEL", "2"),
        debug_level="0",
    )
    library.sources = merge_by_folder(library.sources)
    setup(
        ext_modules=[library, *loaders],
        cmdclass={"build_ext": BuildInParallel},
        options={"build_ext": {"parallel": os.cpu_count() or 1}},
    )
else:
    setup()
