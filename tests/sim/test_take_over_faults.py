"""The faults and bursts that the engine simulator aims at take-overs."""

import json
from dataclasses import replace

from paxoskv.sim.engine import faults, run
from paxoskv.sim.engine.configuration import add_take_overs, draw
from paxoskv.sim.engine.faults import Fault
from paxoskv.sim.engine.trace import Trace

CALM = ("faults=", "loss=0", "duplicate=0", "straggle=0", "slow_s_max=0", "scanners=0", "bursts=0", "operations=25")


def events_of(*injected: Fault, changes: tuple[str, ...] = ()) -> list[dict]:
    configuration = run.change(add_take_overs(draw(0, nodes=3)), (*CALM, *changes))
    lines: list[str] = []
    assert run.simulate(replace(configuration, faults=injected), Trace(lines.append)).failure is None
    return [json.loads(line) for line in lines]


def first(events: list[dict], name: str, **fields: object) -> dict:
    return next(event for event in events if event.get("e") == name and fields.items() <= event.items())


def test_a_stalled_link_delivers_a_take_over_after_its_sender_has_restarted() -> None:
    stall = Fault(faults.STALLED_LINK, 10, 0.0, 0.05, 1, 2, 0.0, awaits_take_over=True)
    crash = replace(stall, kind=faults.CRASH, delay_s=0.0001, lasts_s=0.001)
    events = events_of(stall, crash, changes=("think_s=0.1",))
    began = first(events, "fault", kind=faults.STALLED_LINK)
    sent = first(events, "send", t=began["t"], source=began["node"], target=began["peer"])
    assert any("base" in message for message in sent["messages"])
    restarted = first(events, "start", node=began["node"], incarnation=2)
    healed = first(events, "heal", kind=faults.STALLED_LINK)
    assert sent["t"] < restarted["t"] < healed["t"] < first(events, "receive", frame=sent["frame"])["t"]


def test_a_burst_puts_several_keys_into_one_take_over() -> None:
    events = events_of(changes=("bursts=1", "clients=8", "keys=12", "hot=0", "reads=0", "operations=50"))
    frames = [event["messages"] for event in events if event.get("e") == "send"]
    assert max(len({each["key"] for each in messages if "base" in each}) for messages in frames) > 2


def test_a_share_of_the_paxos_seeds_aims_its_faults_at_take_overs() -> None:
    def count(mode: str) -> int:
        drawn = map(run.Simulations(mode, None, 300).configuration, range(200))
        return sum(any(fault.awaits_take_over for fault in configuration.faults) for configuration in drawn)

    assert 8 <= count("paxos") <= 40
    assert count("raft") == 0
