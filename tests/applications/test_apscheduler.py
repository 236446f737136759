"""APScheduler with the example's job store."""

import time

from harness.manual import example
from harness.waiting import eventually


def read_runs(programs, batch):
    """Return the job and the process id of each run."""
    return [(name, int(pid)) for name, pid in map(str.split, programs.read_lines("runs")) if name.startswith(batch)]


def test_each_job_runs_once_in_the_scheduler_that_holds_the_lock(nodes, programs):
    def start_scheduler():
        return programs.start("scheduler", "python", "-c", example("docs/guides/applications.md", "PaxosKVJobStore"))

    def wait_for_batch(batch, count):
        eventually(lambda: len(read_runs(programs, batch)) >= count and not list(kv.scan(f"apscheduler/jobs/{batch}")))

    with nodes.connect_sync() as kv:
        programs.run("python", "jobs.py", "add", "first", "30")
        schedulers = {process.pid: process for process in (start_scheduler(), start_scheduler())}
        _, holder = eventually(lambda: read_runs(programs, "first"))[0]
        nodes.kill(1)
        nodes.pause(2)
        wait_for_batch("first", 30)

        # The holder has no job left to wake it, so these are for the scheduler that takes over.
        programs.run("python", "jobs.py", "add", "second", "10")
        schedulers.pop(holder).kill()
        [(successor, process)] = schedulers.items()
        wait_for_batch("second", 10)

        process.kill()
        process.wait()
        programs.run("python", "jobs.py", "add", "third", "5")
        restarted = start_scheduler().pid
        wait_for_batch("third", 5)

    batches = [("first", 30, holder), ("second", 10, successor), ("third", 5, restarted)]
    expected = [(f"{batch}-{number}", pid) for batch, count, pid in batches for number in range(count)]
    assert sorted(read_runs(programs, "")) == sorted(expected)


def test_a_scheduler_that_loses_its_lock_ends_and_cannot_change_a_job(nodes, programs):
    programs.run("python", "jobs.py", "check_fencing")
    scheduler = programs.start("scheduler", "python", "-c", example("docs/guides/applications.md", "PaxosKVJobStore"))
    with nodes.connect_sync() as kv:
        eventually(lambda: kv.delete("apscheduler/lock"))
    eventually(lambda: scheduler.poll() is not None)
    assert "LockLost" in programs.read_lines("scheduler.log")[-1]


def test_the_store_keeps_the_contract_of_a_job_store(nodes, programs):
    nodes.kill(1)
    nodes.pause(2)
    programs.run("python", "jobs.py", "check_store")


def test_a_scheduler_continues_after_an_outage(nodes, programs):
    programs.run("python", "jobs.py", "repeat")
    programs.start("scheduler", "python", "jobs.py", "run_without_a_lock")
    eventually(lambda: len(read_runs(programs, "repeated")) >= 3)
    nodes.kill(1, 2)
    nodes.pause(3)
    time.sleep(8)  # Longer than the client's own timeout.
    before = len(read_runs(programs, "repeated"))
    nodes.heal()
    eventually(lambda: len(read_runs(programs, "repeated")) >= before + 5)
    assert programs.read_lines("scheduler.log") == []
