"""The shrinker keeps only what a failure needs."""

from paxoskv.sim.overrides import Shrinker


def shrink(attempts_max):
    """Shrink a run that needs faults 2 and 5 and three clients, and fault 6 as long as it has watchers."""

    def values(changes):
        return {"faults": "0,1,2,3,4,5,6", "clients": "8", "watchers": "1"} | dict(each.split("=") for each in changes)

    def fails(changes):
        now = values(changes)
        needed = {"2", "5", "6"} if int(now["watchers"]) else {"2", "5"}
        return needed <= set(now["faults"].split(",")) and int(now["clients"]) >= 3

    def reductions(changes):
        now = values(changes)
        return {"clients": range(1, int(now["clients"])), "watchers": range(int(now["watchers"]))}

    attempts = []
    return Shrinker(7, reductions, fails, attempts.append, attempts_max).shrink(), attempts


def test_shrinking_repeats_until_nothing_more_can_go():
    assert sorted(shrink(100)[0]) == ["clients=3", "faults=2,5", "watchers=0"]


def test_shrinking_stops_after_the_last_attempt():
    assert shrink(2) == ([], [1, 2])
