"""The dashboard in Chromium."""

import contextlib
import itertools
import shlex
import subprocess
import sys
from collections import Counter

import msgspec
import pytest
import redis
from click.testing import CliRunner
from harness.browser import page_or_skip
from harness.monitoring import fetch, http_address
from harness.processes import running_cluster, started
from harness.waiting import eventually
from msgspec.structs import asdict

import paxoskv.sync
from paxoskv.cli import main
from paxoskv.core.cluster.map import Range
from paxoskv.core.slots import SLOTS
from paxoskv.server.monitoring.findings import DAY_S, Finding
from paxoskv.server.monitoring.health import judge
from paxoskv.server.monitoring.view import DOWN, JOINING, READY, Report, View
from paxoskv.tools.local.launcher import free_base_port
from paxoskv.wire.members import MemberInfo, MemberList
from paxoskv.wire.vitals import Condition, Vitals

pytestmark = pytest.mark.cluster(private=True, nodes=1, http=True)

NOW_S = 1893456000  # 2030-01-01
MISSING = "\N{EN DASH}"
IDLE = {"keys": 0, "requests_per_s": 0.0, "errors_per_s": 0.0}


@pytest.fixture(scope="module")
def page(tmp_path_factory):
    with page_or_skip(tmp_path_factory.mktemp("profile")) as opened:
        yield opened


def texts(page, selector):
    return page.run(f"[...document.querySelectorAll({selector!r})].map((each) => each.textContent)")


def attributes(page, selector, name):
    return page.run(f"[...document.querySelectorAll({selector!r})].map((each) => each.getAttribute({name!r}))")


def column(page, label):
    return texts(page, f'td[data-label="{label}"]')


def wait_for_banner(page, word):
    eventually(lambda: "".join(texts(page, "#health")).startswith(word))


def open_dashboard(page, address):
    page.call("Page.navigate", url="about:blank")
    page.fetched.clear()
    page.complaints.clear()
    page.call("Page.navigate", url=f"http://{address}/")
    wait_for_banner(page, "healthy")


def test_it_follows_a_sharded_cluster_while_nodes_are_killed(page, tmp_path):
    with running_cluster(tmp_path, 4, replicas=3, http=True) as cluster:
        open_dashboard(page, http_address(cluster, 1))
        assert sum(int(share.rstrip("%")) for share in texts(page, "#slots .muted")[1:]) == 300
        with paxoskv.sync.connect(cluster.endpoints, prefer=1, timeout=60) as kv:
            eventually(lambda: kv.put("secret", "secret") and column(page, "Requests/s")[1].strip("0").isdigit())
            p99 = eventually(lambda: kv.put("secret", "secret") and texts(page, "#p99")[0].strip(MISSING))
        assert float(p99.replace(",", "")) > 0
        assert "secret" not in texts(page, "body")[0]

        cluster.kill(2)
        wait_for_banner(page, "degraded: node 2 is down")
        eventually(lambda: texts(page, "#nodes span") == ["up", "down", "up", "up"])
        eventually(lambda: texts(page, "#slots .fewer-copies") and not texts(page, "#slots .unavailable"))
        cluster.kill(3)
        wait_for_banner(page, "no quorum")
        eventually(lambda: texts(page, "#slots .unavailable"))
        with redis.Redis(*cluster.config.node(1).client) as client:
            keys = map(str, itertools.count())

            def shows_errors():
                with contextlib.suppress(redis.ResponseError):
                    client.get(next(keys))
                return texts(page, "#error-note")[0].endswith("of requests fail")

            eventually(shows_errors)
        assert page.complaints == []
        assert all(url.startswith((f"http://{http_address(cluster, 1)}/", "data:")) for url in page.fetched)

        cluster.kill(1)
        wait_for_banner(page, "disconnected")
        cluster.start(1)
        wait_for_banner(page, "no quorum")


def test_dashboard_probes_and_health_work_on_a_secured_cluster(page, tmp_path):
    base = free_base_port(3)
    address = f"127.0.0.1:{base + 201}"
    options = ["--secure", "--http", "--dir", str(tmp_path), "--base-port", str(base)]
    with started([sys.executable, "-m", "paxoskv", "cluster", *options], stdout=subprocess.PIPE) as process:
        assert any("client.env" in line for line in process.stdout)
        variables = dict(
            shlex.split(line)[1].split("=", 1) for line in (tmp_path / "client.env").read_text().splitlines()
        )
        open_dashboard(page, address)
        eventually(lambda: texts(page, "#nodes span") == ["up"] * 3)
        eventually(lambda: [each[:2] for each in column(page, "Certificate expiry")] == ["20"] * 3)
        eventually(lambda: fetch(address, "/readyz")[0] == 200)
        health = ["health", "--endpoints", f"127.0.0.1:{base + 1}", "--timeout", "30"]
        eventually(lambda: "3 of 3 nodes available" in CliRunner().invoke(main, health, env=variables).output)
        served = fetch(address, "/metrics")[1] + fetch(address, "/overview.json")[1]
        assert all(variables[name] not in served for name in ("PAXOSKV_USER", "PAXOSKV_PASSWORD"))
        process.terminate()


def member(node, state=READY, **condition):
    condition = {"release": "1.0", "disk_size_bytes": 100 << 30, "disk_available_bytes": 50 << 30} | condition
    offset_s = condition.pop("clock_offset_s", 0.002)
    if state == DOWN:
        return Report(node, f"n{node}:7401", state)
    return Report(node, f"n{node}:7401", state, condition=Condition(**condition), clock_offset_s=offset_s)


def overview_of(reports, sets=None, load=None, **view):
    """Return what node 1 would serve. Each replica set has an equal share of the slots."""
    sets = sets or [tuple(each.node for each in reports)]
    health = judge(View(reports, [1], sets, NOW_S, **view))
    size = SLOTS // len(sets)
    ranges = [Range(size * index, each, each, 0) for index, each in enumerate(sets)]
    members = [
        asdict(MemberInfo(each.node, each.address, "", "", 1 / len(sets), each.is_running, "active", 1.0, 0))
        | asdict(Vitals())
        | (asdict(each.condition) | IDLE | (load or {}) if each.condition else {})
        | {"problem": each.problem}
        for each in reports
    ]
    return {
        **asdict(MemberList(0, 3, False, health.tolerated_failures, [], members)),
        "cluster": "test",
        "mode": "paxos",
        "node": 1,
        "leader": None,
        "health": health,
        "slots": SLOTS,
        "ranges": [asdict(each) | {"end": each.start + size, "available": health.serves(each)} for each in ranges],
    }


def many_findings():
    reports = [
        member(1, disk_available_bytes=1 << 30, certificate_expires_at=NOW_S + 10 * DAY_S, restore_unfinished=True),
        member(2, clock_offset_s=28800.0, certificate_expires_at=NOW_S - DAY_S, release="1.1"),
        member(3, disk="full", disk_available_bytes=0, certificate_expires_at=NOW_S + 365 * DAY_S),
        member(4, DOWN),
        member(5, certificate_rejected=True, certificate_expires_at=NOW_S + 10 * DAY_S),
        member(6, JOINING, disk_available_bytes=2 << 30),
        member(7, clock_offset_s=-3.5),
    ]
    load = {"requests_per_s": 123456.0, "errors_per_s": 12345.0, "p50_ms": 0.077, "p99_ms": 4800.0}
    return overview_of(reports, load=load)


@pytest.fixture
def show(page, cluster):
    """Return a function that makes the page display an overview."""
    numbers = itertools.count()

    def display(overview):
        name = f"{overview['cluster']} {next(numbers)}"
        text = msgspec.json.encode(overview | {"cluster": name}).decode()
        page.run(f"window.fetch = async () => Response.json({text})")
        eventually(lambda: page.run("window.pollNow?.()") or texts(page, "#cluster") == [name])

    page.size(1280, 800)
    open_dashboard(page, http_address(cluster, 1))
    # Take over the page's timer, so that an update need not wait for it.
    page.run("window.setTimeout = (poll, _, updatedAt) => { window.pollNow = () => poll(updatedAt); }")
    yield display
    assert page.complaints == []


def test_fast_failures_do_not_look_like_an_improvement(page, show):
    nodes, figures = [member(1), member(2), member(3)], "#throughput, #errors, #error-note, #latency-note"
    show(overview_of(nodes, load={"requests_per_s": 100.0, "p50_ms": 5.0}))
    assert texts(page, figures) == ["300", "0", "", "On the slowest node"]
    assert attributes(page, "#latency-chart .shading", "d") == [""]

    show(overview_of(nodes, load={"requests_per_s": 1000.0, "errors_per_s": 990.0, "p50_ms": 0.1}))
    assert texts(page, figures) == ["30", "2,970", "99% of requests fail", "Includes failures, which can be fast"]
    assert column(page, "Errors/s") == ["990"] * 3
    assert attributes(page, "#latency-chart .shading", "d") != [""]

    # Earlier releases report requests but no errors.
    show(overview_of(nodes, load={"requests_per_s": 100.0, "errors_per_s": None}))
    assert texts(page, "#errors, #error-note") == [MISSING, "No data from nodes 1, 2 and 3"]


def test_a_lost_copy_is_told_apart_from_unavailable_keys(page, show):
    def shards(*down):
        return overview_of([member(n, DOWN if n in down else READY) for n in range(1, 7)], [(1, 2, 3), (4, 5, 6)])

    show(shards(2))
    assert texts(page, "#headline, #impact") == [
        "degraded: node 2 is down",
        "8,192 slots have fewer copies, but are available.",
    ]
    assert "unavailable" not in page.run("document.body.innerText")

    show(shards(2, 4, 5))
    assert page.run("document.title") == "no quorum: nodes 2, 4 and 5 are down · paxoskv"
    assert texts(page, "#availability") == [
        "8,192 slots are unavailable, as seen by node 1. 8,192 slots have fewer copies, but are available."
    ]
    assert attributes(page, "#slots .track", "aria-label")[:3] == [
        "fewer copies: 8,192 slots; unavailable: 8,192 slots",
        "stored: 8,192 slots",
        "offline: 8,192 slots",
    ]
    patterns = page.run("[...document.querySelectorAll('#legend i')].map((i) => getComputedStyle(i).backgroundImage)")
    assert len({each.partition("(")[0] for each in patterns}) == 4, "the states differ in more than colour"

    show(overview_of([member(1), member(2), member(3, DOWN)], lacks_leader=True))
    assert texts(page, "#impact") == ["All 16,384 slots are unavailable, as seen by node 1."]


def test_it_shows_every_finding_and_each_nodes_condition(page, show):
    show(overview_of([member(1)]))
    assert not page.run("document.querySelector('#findings').checkVisibility()")
    overview = many_findings()
    findings = overview["health"].findings
    show(overview)
    assert texts(page, "#headline") == ["degraded: node 4 is down; disk full on node 3; node 6 is joining"]
    assert attributes(page, "#banner", "class") == ["bad"]
    assert texts(page, "#findings-link") == [f"{len(findings)} findings (3 critical)"]
    assert texts(page, "#findings .message") == [each.message for each in findings]
    assert set(texts(page, "#findings .remedy")) == {each.remedy.replace("`", "") for each in findings}
    assert texts(page, "#first-findings .badge") == ["critical"] * 3 + ["warning"]
    assert "paxoskv restore --abandon" in texts(page, "#findings code")
    assert column(page, "Release")[:4] == ["1.0", "1.1", "1.0", MISSING]
    assert column(page, "Clock offset")[:4] == ["+2 ms", "+28,800 s wrong", "+2 ms", MISSING]
    assert column(page, "Free disk")[:4] == ["1 GiB (1%) low", "50 GiB (50%)", "0 B (0%) full", MISSING]
    assert column(page, "Certificate expiry")[:4] == [
        "2030-01-11 expiring",
        "2029-12-31 expired",
        "2031-01-01",
        MISSING,
    ]

    page.run("document.querySelector('#findings summary').focus()")
    page.key(" ")
    show(overview)
    assert page.run("document.activeElement.parentElement.open"), "an update keeps the focus, and the list open"


def test_the_figures_stay_in_view_on_a_phone(page, show):
    overview = many_findings()
    overview["members"][0] |= {"client": "paxoskv-0.paxoskv.production.svc.cluster.local:7401", "zone": "eu-central-1a"}
    show(overview)
    page.run("document.querySelector('#more').open = true")
    for width in (360, 390, 768, 1280):
        page.size(width, 640)
        cut_off = f"""[...document.querySelectorAll("section, tbody *, p")].filter((each) =>
            each.getBoundingClientRect().right > {width}
            || each.scrollWidth > each.clientWidth + 1 && each.clientWidth)"""
        assert page.run(f"{cut_off}.map((each) => each.textContent)") == []
        assert page.run("document.documentElement.scrollWidth") == width
        assert page.run("document.querySelector('#latency-note').getBoundingClientRect().bottom") < 640
        roles = Counter(each["role"]["value"] for each in page.call("Accessibility.getFullAXTree")["nodes"])
        assert (roles["table"], roles["rowheader"], roles["columnheader"]) == (2, 14, 15)


def test_it_shows_a_move_and_keeps_names_as_text(page, show):
    name = "<em>x</em>"
    overview = overview_of([member(1), member(2, JOINING, release=name)], [(1,)], is_moving=True)
    overview["members"][1] |= {"zone": name, "client": name, "state": "joining", "progress": 0.4, "copied_keys": 1200}
    overview["health"].findings.append(Finding("new-kind", "warning", 2, name, f"{name} `{name}`"))
    ranges = [{"start": 0, "end": 100, "old": [1], "new": [2], "available": True}]
    show(overview | {"cluster": name, "moving": True, "ranges": ranges})
    assert texts(page, "#move, #progress span") == ["Moving 100 slots.", "Node 2", "40%, 1,200 keys"]
    assert texts(page, "#availability") == ["Every slot has all its copies."]
    assert attributes(page, "#slots i", "class") == ["all-copies", "leaving", "arriving"]
    assert (texts(page, "#findings code")[-1], texts(page, "em")) == (name, [])
