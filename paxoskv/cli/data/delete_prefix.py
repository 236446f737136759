"""The work of `paxoskv delete --prefix`."""

from typing import Any

from paxoskv.cli import INTERRUPTED, exit_code
from paxoskv.cli.data.progress import fail, run_with_progress
from paxoskv.cli.ending import run_until_sigterm
from paxoskv.client.client import connect
from paxoskv.client.prefix_deletion import PrefixDeletion
from paxoskv.core.errors import PaxosKVError


def delete_prefix(prefix: bytes, options: dict[str, Any]) -> int:
    """Delete the keys and return their number. After an error or an interrupt, report it and exit."""
    deletion = PrefixDeletion(prefix, all_keys=True, timeout=None)
    try:
        return run_until_sigterm(_run(deletion, options))
    except PaxosKVError as error:
        fail(options["as_json"], exit_code(error), error.code, str(error), error.definite, deleted=deletion.deleted)
    except KeyboardInterrupt:
        message = f"stopped after deleting {deletion.describe_count()} of the keys; repeat it to delete the rest"
        fail(options["as_json"], INTERRUPTED, "interrupted", message, False, deleted=deletion.deleted)


async def _run(deletion: PrefixDeletion, options: dict[str, Any]) -> int:
    def stop() -> None:
        deletion.is_stopping = True

    async with connect(options["endpoints"], prefer=options["prefer"], timeout=options["timeout"]) as kv:
        return await run_with_progress(deletion.run(kv), lambda: f"deleted {deletion.deleted:,} keys", stop)
