"""A Celery application whose clock runs a minute in each second, and is wrong by SKEW seconds.

Each run appends a line to `runs`: its entry, and the times of the entry's previous claim and of its own.
"""

import contextlib
import os
import signal
import time
from datetime import UTC, datetime

from celery import Celery, schedules, signals
from celery.beat import BeatLazyFunc

SPEED = 60
ORIGIN = float(os.environ["ORIGIN"])
entries = {}


class FastCelery(Celery):
    def now(self):
        return datetime.fromtimestamp(ORIGIN + (time.time() - ORIGIN) * SPEED + float(os.environ["SKEW"]), UTC)


class RemembersLastRun:
    def is_due(self, last_run_at):
        self.previous = last_run_at
        return super().is_due(last_run_at)


class Interval(RemembersLastRun, schedules.schedule):
    pass


class Crontab(RemembersLastRun, schedules.crontab):
    pass


def describe_claim(name):
    """Beat calls this between claiming and sending. The process that removes the file `die` dies here."""
    with contextlib.suppress(FileNotFoundError):
        os.remove("die")
        os.kill(os.getpid(), signal.SIGKILL)
    return f"{name} {entries[name].schedule.previous.timestamp()} {entries[name].last_run_at.timestamp()}"


app = FastCelery(broker=os.environ["BROKER"])
app.conf.beat_max_loop_interval = 0.02
app.conf.result_expires = None
app.conf.beat_schedule = {
    name: {"task": "tasks.record", "schedule": schedule, "args": [BeatLazyFunc(describe_claim, name)]}
    for name, schedule in {"interval": Interval(30), "crontab": Crontab()}.items()
}


@signals.beat_init.connect
def remember_entries(sender, **_):
    entries.update(sender.scheduler.schedule)


@app.task
def record(line):
    with open("runs", "a") as file:
        print(line, file=file)
