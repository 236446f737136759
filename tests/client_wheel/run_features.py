"""Runs features.py with each client, and prints the public methods and properties that it has not used.

Only a call from features.py itself counts, because the blocking client and the views call the asyncio client.
"""

import asyncio
import inspect
import json
import re
import sys
import threading
from pathlib import Path

import paxoskv
import paxoskv.sync

FEATURES = Path(__file__).with_name("features.py")
used = set()


def record_call(frame, event, _):
    code = frame.f_code
    if event == "call" and code.co_argcount and frame.f_back and frame.f_back.f_code.co_filename == str(FEATURES):
        used.add((type(frame.f_locals.get("self")), code.co_name))


def public_members():
    """Yield each exported class with the name of each method or property that the package gives it."""
    exported = [getattr(module, name) for module in (paxoskv, paxoskv.sync) for name in module.__all__]
    for cls in filter(inspect.isclass, exported):
        if cls is not paxoskv.Codec and not issubclass(cls, Exception):
            for name, member in inspect.getmembers_static(cls):
                function = member.fget if isinstance(member, property) else member
                is_own = inspect.isfunction(function) and function.__module__.startswith("paxoskv.")
                if is_own and not name.startswith("_") and ":meta private:" not in (function.__doc__ or ""):
                    yield cls, name


def load(source):
    names = {"__name__": __name__}
    exec(compile(source, FEATURES, "exec"), names)
    return names["use_everything"]


def main():
    source = FEATURES.read_text()
    blocking = re.sub(r"\b(async|await) |\ba(?=next\(|close\()", "", source)
    threading.setprofile_all_threads(record_call)
    asyncio.run(load(source)(paxoskv.connect))
    load(blocking)(paxoskv.sync.connect)
    sys.setprofile(None)
    members = set(public_members())
    assert {(paxoskv.Client, "get"), (paxoskv.sync.BlockingSemaphore, "held")} <= members
    print(json.dumps({"unused": sorted(f"{cls.__name__}.{name}" for cls, name in members - used)}))


if __name__ == "__main__":
    main()
