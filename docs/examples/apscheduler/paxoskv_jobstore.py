"""A job store for APScheduler 3, with one key for each job.

Jobs are pickled, as in APScheduler's own stores, so whoever may write under the prefix can run code in the scheduler.

APScheduler starts a job before it tells the store. Two running schedulers can therefore both start it, whatever the
store does: run one at a time, under a lock.
"""

import logging
import math
import pickle
import threading
from datetime import datetime

from apscheduler.job import Job
from apscheduler.jobstores.base import BaseJobStore, ConflictingIdError, JobLookupError
from apscheduler.schedulers.base import BaseScheduler

import paxoskv
from paxoskv.sync import BlockingClient, BlockingLock, BlockingViewTransaction

log = logging.getLogger(__name__)

# An error from most of these methods would end the scheduler's thread, so they wait as long as the client allows.
TIMEOUT = 3600


class PaxosKVJobStore(BaseJobStore):
    """Once `lock` is lost, no job is due, none can be changed, and the scheduler's loop ends with `LockLost`."""

    def __init__(self, kv: BlockingClient, lock: BlockingLock | None = None, prefix: str = "apscheduler/jobs/") -> None:
        super().__init__()
        self._jobs = kv.view(prefix)
        self._lock = lock

    def start(self, scheduler: BaseScheduler, alias: str) -> None:
        super().start(scheduler, alias)
        if lock := self._lock:
            threading.Thread(target=lambda: lock.wait_lost() and scheduler.wakeup(), daemon=True).start()

    def lookup_job(self, job_id: str) -> Job | None:
        value = self._jobs.get(job_id, timeout=TIMEOUT).value
        return None if value is None else self._restore(value)

    def get_all_jobs(self) -> list[Job]:
        """Return the jobs in the order of their next runs, with paused jobs last."""
        jobs = []
        for job_id, value, _ in self._jobs.scan(timeout=TIMEOUT):
            try:
                jobs.append(self._restore(value))
            except Exception:
                # The job stays in the store, because another release of the application may have its function.
                log.exception("skipping the job %s, which cannot be restored", job_id)
        return sorted(jobs, key=lambda job: job.next_run_time.timestamp() if job.next_run_time else math.inf)

    def get_due_jobs(self, now: datetime) -> list[Job]:
        jobs = self.get_all_jobs()
        if self._lock and not self._lock.held:
            return []
        # Two datetimes of one zone compare by their wall time, which repeats when daylight saving time ends.
        return [job for job in jobs if job.next_run_time and job.next_run_time.timestamp() <= now.timestamp()]

    def get_next_run_time(self) -> datetime | None:
        if self._lock and self._lock.loss:
            raise self._lock.loss
        return next((job.next_run_time for job in self.get_all_jobs()), None)

    def add_job(self, job: Job) -> None:
        try:
            self._jobs.put(job.id, pickle.dumps(job.__getstate__()), if_version=0, timeout=TIMEOUT)
        except paxoskv.ConditionFailed:
            raise ConflictingIdError(job.id) from None

    def update_job(self, job: Job) -> None:
        self._change(job.id, pickle.dumps(job.__getstate__()))

    def remove_job(self, job_id: str) -> None:
        self._change(job_id, None)

    def remove_all_jobs(self) -> None:
        self._jobs.delete_prefix("", all_keys=True, timeout=TIMEOUT)

    def _change(self, job_id: str, value: bytes | None) -> None:
        def change(tx: BlockingViewTransaction[bytes]) -> None:
            if tx.get(job_id) is None:  # A plain put would bring back a job that has been removed.
                raise JobLookupError(job_id)
            if value is None:
                tx.delete(job_id)
            else:
                tx.put(job_id, value)

        self._jobs.transact(change, lock=self._lock, timeout=TIMEOUT)

    def _restore(self, value: bytes) -> Job:
        job = Job.__new__(Job)
        job.__setstate__(pickle.loads(value))
        job._scheduler, job._jobstore_alias = self._scheduler, self._alias
        return job
