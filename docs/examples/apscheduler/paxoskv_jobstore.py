"""A job store for APScheduler 3, with one key for each job.

Jobs are pickled, as in APScheduler's own stores, so whoever may write under the prefix can run code in the scheduler.

APScheduler starts a job before it tells the store. Two running schedulers can therefore both start it, whatever the
store does: run one at a time, under a lock.
"""

import logging
import math
import pickle
from datetime import datetime

from apscheduler.job import Job
from apscheduler.jobstores.base import BaseJobStore, ConflictingIdError, JobLookupError

import paxoskv.sync

log = logging.getLogger(__name__)

# An error from most of these methods would end the scheduler's thread, so they wait as long as the client allows.
TIMEOUT = 3600


class PaxosKVJobStore(BaseJobStore):
    """The caller closes `kv`. Each wake-up of the scheduler reads all jobs."""

    def __init__(self, kv: paxoskv.sync.BlockingClient, prefix: str = "apscheduler/jobs/") -> None:
        super().__init__()
        self._jobs = kv.view(prefix)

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
        # Two datetimes of one zone compare by their wall time, which repeats when daylight saving time ends.
        jobs = self.get_all_jobs()
        return [job for job in jobs if job.next_run_time and job.next_run_time.timestamp() <= now.timestamp()]

    def get_next_run_time(self) -> datetime | None:
        return next((job.next_run_time for job in self.get_all_jobs()), None)

    def add_job(self, job: Job) -> None:
        try:
            self._jobs.put(job.id, pickle.dumps(job.__getstate__()), if_version=0, timeout=TIMEOUT)
        except paxoskv.ConditionFailed:
            raise ConflictingIdError(job.id) from None

    def update_job(self, job: Job) -> None:
        def replace(stored: bytes | None) -> bytes:
            if stored is None:  # A plain put would bring back a job that has been removed.
                raise JobLookupError(job.id)
            return pickle.dumps(job.__getstate__())

        self._jobs.update(job.id, replace, timeout=TIMEOUT)

    def remove_job(self, job_id: str) -> None:
        if not self._jobs.delete(job_id, timeout=TIMEOUT):
            raise JobLookupError(job_id)

    def remove_all_jobs(self) -> None:
        self._jobs.delete_prefix("", all_keys=True, timeout=TIMEOUT)

    def _restore(self, value: bytes) -> Job:
        job = Job.__new__(Job)
        job.__setstate__(pickle.loads(value))
        job._scheduler, job._jobstore_alias = self._scheduler, self._alias
        return job
