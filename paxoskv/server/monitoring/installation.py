"""The vitals that only a real process has: its release and its disk space."""

import contextlib
import shutil
import threading
import time
from importlib import metadata
from typing import Final

from paxoskv.server.context import NodeContext

_SAMPLE_S: Final = 2.0


def report_installation(context: NodeContext) -> None:
    """Put the release into the node's vitals, and keep the disk space in them current until the node stops."""
    # Read it now, because the package may be upgraded while this process runs.
    with contextlib.suppress(metadata.PackageNotFoundError):
        context.vitals.release = metadata.version("paxoskv")
    # A daemon thread, so that a hung file system blocks neither the event loop nor the exit.
    threading.Thread(target=_sample_disk_space, args=(context,), name="disk-space", daemon=True).start()


def _sample_disk_space(context: NodeContext) -> None:
    vitals = context.vitals
    while not context.stopped:
        try:
            vitals.disk_size_bytes, _, vitals.disk_available_bytes = shutil.disk_usage(context.data_path)
        except OSError:
            vitals.disk_size_bytes = vitals.disk_available_bytes = None
        time.sleep(_SAMPLE_S)
