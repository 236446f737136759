"""The scheduler counts its tasks. The driver bypasses a layer that has none, and would not pass it their results."""

from paxoskv.transactions.scheduler import Scheduler


def test_a_task_that_is_woken_during_its_last_step_ends_once():
    scheduler = Scheduler()

    def wake_itself():
        yield from scheduler.sleep(0.0)
        scheduler.wake(scheduler.current)

    scheduler.spawn(wake_itself())
    scheduler.spawn(scheduler.sleep(1.0))
    scheduler.run()
    assert scheduler.task_count == 1
