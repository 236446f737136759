"""`paxoskv bench --driver client`, with `expire` as the write. Arguments: the endpoints, and a `Load` as JSON."""

import asyncio
import json
import sys
from typing import Final

from paxoskv.client.client import Client
from paxoskv.tools.load.application import Application
from paxoskv.tools.load.plan import Plan

_TTL_S: Final = 3600


class _Expiring(Application):
    async def _write(self, kv: Client) -> None:
        key = self._keys.names[self._keys.draw()]
        if not await kv.expire(key, _TTL_S):
            raise RuntimeError(f"the preloaded key {key!r} is absent")


def main() -> None:
    """Preload the keys, measure, and print the result as JSON."""
    load = json.loads(sys.argv[2])
    shared = {name: load[name] for name in ("clients", "keys", "value_size", "distribution", "driver", "warmup_s")}
    plan = Plan(sys.argv[1].split(","), duration_s=load["seconds"], **shared)
    print(json.dumps(asyncio.run(_Expiring(plan).run(lambda: asyncio.sleep(0))).to_json()))


if __name__ == "__main__":
    main()
