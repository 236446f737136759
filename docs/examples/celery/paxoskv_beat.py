"""A Celery beat scheduler that runs on several hosts at once, and sends each due task at most once.

Each entry of the schedule has one key, which holds the time of its last run. A host that finds the entry due writes
its own time there, on condition that the key has not changed since it was read. Only one host succeeds, and it then
sends the task. A host whose clock is behind finds a last run in its future, and so waits for the run after that.

The claim comes first, so a run is lost if its host dies before sending, or if the broker does not take the task.
"""

import logging
from datetime import datetime
from functools import cached_property
from typing import Any

from celery.beat import ScheduleEntry, Scheduler

import paxoskv.sync

log = logging.getLogger(__name__)

# A claim that times out may still take effect, which loses that run. A long timeout makes this rare.
TIMEOUT = 60
RETRY_DELAY = 1.0


class PaxosKVScheduler(Scheduler):
    """Connects to PAXOSKV_ENDPOINTS. Celery's setting `paxoskv_prefix` keeps the keys of two applications apart."""

    @cached_property
    def kv(self) -> paxoskv.sync.BlockingClient:
        return paxoskv.sync.connect(timeout=TIMEOUT, wait=False)

    def setup_schedule(self) -> None:
        super().setup_schedule()
        self.install_default_entries(self.schedule)  # The base class removes these again, such as the result clean-up.

    def tick(self, *args: Any, **kwargs: Any) -> float:
        """Send the tasks that are due, and return the seconds until the next check."""
        delays: list[float] = [self.max_interval]
        for entry in list(self.schedule.values()):
            try:
                delays.append(self.send_if_due(entry))
            except Exception:
                log.exception("cannot check or claim the entry %s; trying again", entry.name)
                delays.append(RETRY_DELAY)
        return min(delays)

    def send_if_due(self, entry: ScheduleEntry) -> float:
        """Return the seconds until this entry needs another check."""
        key = self.app.conf.get("paxoskv_prefix", "celery-beat/") + entry.name
        value, version = self.kv.get(key)
        if value is None:
            self.claim(key, version, entry)  # As in Celery's own scheduler, a new entry counts from now.
            return 0
        entry.last_run_at = datetime.fromisoformat(value.decode()).astimezone(self.app.timezone)
        is_due, delay = entry.is_due()
        if not is_due:
            return float(delay)
        with self.app.connection_for_write() as connection:
            connection.connect()  # A host that cannot reach the broker must leave the run to the others.
            if self.claim(key, version, entry):
                self.apply_entry(entry, producer=self.Producer(connection, auto_declare=False))
        return 0

    def claim(self, key: str, version: int, entry: ScheduleEntry) -> bool:
        """Record a run at the present time, unless another host has recorded one since `version`."""
        entry.last_run_at = entry.default_now()
        try:
            self.kv.put(key, entry.last_run_at.isoformat(), if_version=version)
        except paxoskv.ConditionFailed:
            return False
        return True

    def close(self) -> None:
        super().close()
        self.kv.close()
        del self.kv
