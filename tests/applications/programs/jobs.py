"""APScheduler jobs, and the steps of test_apscheduler.py that use the store from another process."""

import os
import sys
import threading
from datetime import UTC, datetime, timedelta

from apscheduler.jobstores.base import ConflictingIdError, JobLookupError
from apscheduler.schedulers.background import BackgroundScheduler
from paxoskv_jobstore import PaxosKVJobStore

import paxoskv.sync


def record(name):
    with open("runs", "a") as file:
        print(name, os.getpid(), file=file)


def raises(error, call, *arguments, **options):
    try:
        call(*arguments, **options)
    except error:
        return True
    return False


def add(scheduler, store, batch, count):
    """Add jobs that run once each, half a second apart."""
    for number in range(int(count)):
        name, due = f"{batch}-{number}", datetime.now(UTC) + timedelta(seconds=number / 2)
        scheduler.add_job("jobs:record", "date", [name], id=name, run_date=due, misfire_grace_time=None)


def repeat(scheduler, store):
    options = {"seconds": 0.5, "misfire_grace_time": None, "coalesce": True}
    scheduler.add_job("jobs:record", "interval", ["repeated"], id="repeated", **options)


def check_store(scheduler, store):
    def add_job(name, hours, **options):
        return scheduler.add_job("jobs:record", "interval", [name], id=name, hours=hours, **options)

    late, paused, early = add_job("a", 2), add_job("b", 1).pause(), add_job("c", 1)
    kv.put("apscheduler/jobs/damaged", "not a pickle")
    assert store.get_all_jobs() == [early, late, paused]
    assert kv.get("apscheduler/jobs/damaged")
    assert store.get_next_run_time() == early.next_run_time
    assert store.get_due_jobs(early.next_run_time) == [early]

    assert raises(ConflictingIdError, add_job, "a", 5)
    assert scheduler.get_job("a").trigger.interval == timedelta(hours=2)
    add_job("a", 5, replace_existing=True)
    assert scheduler.get_job("a").trigger.interval == timedelta(hours=5)

    early.remove()
    assert raises(JobLookupError, store.update_job, early)
    assert raises(JobLookupError, store.remove_job, "c")
    assert scheduler.get_job("c") is None

    kv.put("apscheduler/other", "kept")
    scheduler.remove_all_jobs()
    assert [found.key for found in kv.scan("apscheduler/")] == [b"apscheduler/other"]
    assert store.get_next_run_time() is None


def check_fencing(scheduler, store):
    job = scheduler.add_job("jobs:record", "interval", ["fenced"], id="fenced", hours=1)
    (lock := kv.lock("deposed")).acquire()
    deposed = PaxosKVJobStore(kv, lock)
    deposed.update_job(job)
    kv.delete("deposed")
    assert raises(paxoskv.LockNotHeld, deposed.update_job, job)
    assert raises(paxoskv.LockNotHeld, deposed.remove_job, "fenced")
    lock.wait_lost()
    assert deposed.get_due_jobs(job.next_run_time) == []


def run_without_a_lock(scheduler, store):
    scheduler.resume()
    threading.Event().wait()


if __name__ == "__main__":
    with paxoskv.sync.connect(timeout=3) as kv:
        store = PaxosKVJobStore(kv)
        scheduler = BackgroundScheduler(jobstores={"default": store})
        scheduler.start(paused=True)
        globals()[sys.argv[1]](scheduler, store, *sys.argv[2:])
