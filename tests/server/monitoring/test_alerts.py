"""The alert rules. alerts_test.yml checks each one alone, and the scenarios here check which of them fire together."""

import re
import subprocess
from pathlib import Path

import pytest
import yaml
from harness.monitoring import require_program

from paxoskv.server.monitoring.findings import CRITICAL, DAY_S, KINDS, list_findings
from paxoskv.server.monitoring.view import READY, Report, View
from paxoskv.wire.security.tls import WARNING_DAYS_MAX
from paxoskv.wire.vitals import Condition

PROMETHEUS = Path(__file__).parents[3] / "deploy/prometheus"
RULES = PROMETHEUS / "alerts.yml"
RULE_TESTS = Path(__file__).with_name("alerts_test.yml")
GIB = 1 << 30
MINUTES = 35
EXPIRY, WARNING = "certificate_expiry_timestamp_seconds", "certificate_warning_timestamp_seconds"

# The series of a healthy node under load. A value is a constant, or a function of the minute.
HEALTHY = {
    "members": 3,
    "tolerated_failures": 1,
    'peer_up{peer="3"}': 1,
    'disk_state{state="ok"}': 1,
    'disk_state{state="full"}': 0,
    "disk_size_bytes": 100 * GIB,
    "disk_available_bytes": 50 * GIB,
    'commit_duration_seconds_bucket{le="0.01"}': lambda minute: 100 * minute,
    'commit_duration_seconds_bucket{le="+Inf"}': lambda minute: 100 * minute,
    'request_duration_seconds_bucket{operation="put",le="0.01"}': lambda minute: 1000 * minute,
    'request_duration_seconds_bucket{operation="put",le="+Inf"}': lambda minute: 1000 * minute,
    'requests_total{operation="put",result="ok"}': lambda minute: 1000 * minute,
    'requests_total{operation="put",result="unavailable"}': 0,
    "move_progress_ratio": 1,
    "clock_offset_seconds": 0.01,
    "time_known": 1,
    "raft_term": 1,
    "restore_unfinished": 0,
    "restarts_total": 0,
    EXPIRY: 365 * DAY_S,
    WARNING: None,  # As in release 0.4.0, which has only the expiry.
}

# The critical findings that have a rule of their own, with the series that accompany them.
OWN_RULES = {
    "no-quorum": ("NoQuorum", {"tolerated_failures": -1}),
    "restore-unfinished": ("RestoreUnfinished", {"restore_unfinished": 1}),
    "disk-full": ("DiskFailing", {'disk_state{state="full"}': 1, "disk_available_bytes": 0}),
    "disk-hangs": ("DiskFailing", {'disk_state{state="hangs"}': 1}),
    "certificate-expired": ("CertificateExpired", {EXPIRY: 0}),
    "time-unknown": ("TimeUnknown", {"time_known": 0}),
}


def promtool(*arguments):
    program = require_program("promtool", "prometheus")
    done = subprocess.run([program, *arguments], text=True, capture_output=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def finding(kind, member=""):
    return f'finding{{kind="{kind}",severity="{KINDS[kind].severity}",member="{member}"}}'


def during(minutes, value, otherwise=None):
    return lambda minute: value if minute in minutes else otherwise


def target(node, changes=None, down=(), undiscovered=(), starts=(), minutes=MINUTES):
    """Return a node's input series. Its scrapes fail in the minutes of `down`, and stop in those of `undiscovered`."""

    def series(selector, value, gaps):
        name, _, labels = selector.rstrip("}").partition("{")
        samples = [None if at in gaps else value(at) if callable(value) else value for at in range(minutes + 1)]
        return {
            "series": f'{name}{{job="paxoskv",instance="n{node}",{labels}}}',
            "values": " ".join("stale" if each is None else str(each) for each in samples),
        }

    metrics = (HEALTHY | (changes or {})).items()
    return [
        series("up", during(down, 0, 1), undiscovered),
        series("process_start_time_seconds", lambda at: sum(start <= at for start in starts), {*down, *undiscovered}),
        *[series(f"paxoskv_{selector}", value, {*down, *undiscovered}) for selector, value in metrics],
    ]


def evaluate(directory, targets, *tests):
    path, series = directory / "scenario.yml", [each for one in targets for each in one]
    test = {"interval": "1m", "input_series": series, "promql_expr_test": list(tests)}
    path.write_text(yaml.safe_dump({"rule_files": [str(RULES)], "tests": [test]}))
    promtool("test", "rules", path)


@pytest.fixture
def expect(tmp_path):
    """Return a function that checks which alerts fire at any time, and how many of each."""

    def check(targets, **alerts):
        fired = {
            "expr": 'count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[1d]))',
            "eval_time": f"{MINUTES}m",
            "exp_samples": [{"labels": f'{{alertname="Paxoskv{name}"}}', "value": n} for name, n in alerts.items()],
        }
        evaluate(tmp_path, targets, fired)

    return check


def test_every_alert_rule_fires_in_its_test():
    tests = [each for group in yaml.safe_load(RULE_TESTS.read_text())["tests"] for each in group["alert_rule_test"]]
    fired = {each["alertname"] for each in tests if each["exp_alerts"]}
    assert fired == set(re.findall(r"alert: (\w+)", RULES.read_text()))
    promtool("check", "config", PROMETHEUS / "prometheus.yml")
    promtool("test", "rules", RULE_TESTS)


def test_a_healthy_cluster_fires_nothing(expect):
    used = set(re.findall(r"paxoskv_(\w+)", RULES.read_text()))
    assert used - {selector.partition("{")[0] for selector in HEALTHY} == {"finding"}
    expect([target(node) for node in (1, 2, 3)])


@pytest.mark.parametrize("absence", [{"down": [10]}, {"undiscovered": [10, 11, 12]}])
def test_a_short_restart_fires_nothing(expect, absence):
    [minutes] = absence.values()
    peers = {
        'peer_up{peer="3"}': during(minutes, 0, 1),
        "tolerated_failures": during(minutes, 0, 1),
        "raft_term": during(range(10), 1, 2),
        finding("node-down", 3): during(minutes, 1),
        finding("no-leader"): during([10], 1),
    }
    expect([target(1, peers), target(2, peers), target(3, {"time_known": during([minutes[-1] + 1], 0, 1)}, **absence)])


def test_a_short_gap_in_service_discovery_fires_nothing(expect):
    expect([target(node, undiscovered=[10]) for node in (1, 2, 3)])


def test_a_member_that_was_removed_on_purpose_fires_nothing(expect):
    changes = {
        "members": during(range(20), 4, 3),
        "move_progress_ratio": lambda minute: minute / 20 if minute < 20 else 1,
        'peer_up{peer="4"}': during(range(20), 1),
    }
    removed = target(4, {"members": 4}, down=[20], undiscovered=range(21, MINUTES + 1))
    expect([*[target(node, changes) for node in (1, 2, 3)], removed])


@pytest.mark.parametrize(("gone", "alert"), [(1, "TargetsMissing"), (2, "TargetsMissing"), (3, "AllTargetsMissing")])
def test_targets_that_vanish_fire_one_alert(expect, gone, alert):
    targets = [target(node, undiscovered=range(10, MINUTES + 1) if node <= gone else ()) for node in (1, 2, 3)]
    expect(targets, **{alert: 1})


def test_a_target_that_is_down_does_not_also_count_as_missing(expect):
    expect([target(1), target(2), target(3, down=range(10, MINUTES + 1))], NodeDown=1)


@pytest.mark.parametrize("kind", [name for name, each in KINDS.items() if each.severity == CRITICAL])
def test_a_critical_finding_that_every_node_reports_fires_one_alert(expect, kind):
    alert, changes = OWN_RULES.get(kind, ("CriticalFinding", {}))
    reported = {finding(kind, 3): 1}
    expect([target(1, reported), target(2, reported), target(3, reported | changes)], **{alert: 1})


def finds(kind, **condition):
    view = View([Report(1, None, READY, condition=Condition(**condition))], [1], [[1]], 60 * MINUTES)
    return any(each.kind == kind for each in list_findings(view, [1], [1], lacks_quorum=False))


@pytest.mark.parametrize(
    ("size", "free", "is_low"),
    [
        (100 * GIB, 10 * GIB - 1, True),
        (100 * GIB, 10 * GIB, False),
        (GIB << 10, 20 * GIB - 1, True),
        (GIB << 10, 20 * GIB, False),
    ],
)
def test_the_low_disk_alert_agrees_with_the_finding(expect, size, free, is_low):
    disk = {"disk_size_bytes": size, "disk_available_bytes": free}
    assert finds("disk-low", **disk) == is_low
    expect([target(1, disk), target(2), target(3)], **({"DiskAlmostFull": 1} if is_low else {}))


@pytest.mark.parametrize(("margin_s", "is_expiring"), [(0, True), (60 * MINUTES, False)])
def test_the_expiry_alert_agrees_with_the_finding(expect, margin_s, is_expiring):
    end = WARNING_DAYS_MAX * DAY_S + margin_s
    assert finds("certificate-expiring", certificate_expires_at=end) == is_expiring
    expect([target(1, {EXPIRY: end}), target(2), target(3)], **({"CertificateExpiring": 1} if is_expiring else {}))


@pytest.mark.parametrize(("warning_s", "is_expiring"), [(1, True), (60 * MINUTES, False)])
def test_a_short_lived_certificate_is_expiring_only_from_its_warning_date(expect, warning_s, is_expiring):
    end = 2 * DAY_S
    assert finds("certificate-expiring", certificate_expires_at=end, certificate_warning_at=warning_s) == is_expiring
    short_lived = target(1, {EXPIRY: end, WARNING: warning_s})
    expect([short_lived, target(2), target(3)], **({"CertificateExpiring": 1} if is_expiring else {}))


def test_an_unknown_time_without_a_quorum_fires_only_the_quorum_alert(expect):
    expect([target(1, {"tolerated_failures": -1, "time_known": 0}), target(2), target(3)], NoQuorum=1)


@pytest.mark.parametrize("nodes", [3, 9])
def test_two_rolling_restarts_fire_nothing(expect, nodes):
    """A pod leaves service discovery while it is replaced, and every node sees the margin fall."""
    restarts = {node: [2 * node - 1, 2 * (node + nodes) - 1] for node in range(1, nodes + 1)}
    seen = {
        "members": nodes,
        "tolerated_failures": during(range(1, 4 * nodes, 2), 0, 1),
        finding("no-leader"): during(range(1, 4 * nodes, 2), 1),
        'peer_up{peer="3"}': during(restarts[3], 0, 1),
    }
    expect([target(node, seen, undiscovered=at, starts=at) for node, at in restarts.items()])


@pytest.mark.parametrize("selector", ["tolerated_failures", finding("no-leader")], ids=["margin", "leader"])
def test_what_a_restart_would_explain_fires_in_a_large_cluster_without_restarts(expect, selector):
    value, otherwise = (0, 1) if selector == "tolerated_failures" else (1, None)
    seen = {selector: during(range(1, MINUTES, 6), value, otherwise)}
    expect([target(node, {"members": 9} | (seen if node == 1 else {})) for node in range(1, 10)], RecurringFault=1)


def test_a_move_that_keeps_pausing_and_resuming_has_not_stalled(expect):
    expect([target(1, {"move_progress_ratio": lambda minute: minute // 8 / 10}), target(2), target(3)])


def counter(minutes, step):
    return lambda minute: step * sum(at <= minute for at in minutes)


@pytest.mark.parametrize("failures", [[2, 18, 34], range(2, 30, 2)], ids=["rarely", "often"])
def test_a_node_that_its_supervisor_keeps_restarting_fires_one_alert(expect, failures):
    failing = target(1, {"restarts_total": counter(failures, 1)}, starts=failures)
    expect([failing, target(2), target(3)], NodeRestarting=1)


def slow(histogram, labels=""):
    """Return a fault in which 100 observations a minute exceed the histogram's last bound, which is two seconds."""

    def fault(minutes):
        fast, further = counter(range(1, 999), 1000), counter(minutes, 100)
        buckets = {"0.01": fast, "2": fast, "+Inf": fast} | dict.fromkeys(
            ["2", "+Inf"], lambda at: fast(at) + further(at)
        )
        return {"changes": {f'{histogram}_bucket{{{labels}le="{le}"}}': count for le, count in buckets.items()}}

    return fault


def gauge(selector, value):
    return lambda minutes: {"changes": {selector: during(minutes, value, HEALTHY.get(selector))}}


# By rule: the arguments of `target` for a fault in given minutes. It affects one node, or all if the rule needs that.
FAULTS = {
    "NodeDown": lambda minutes: {"down": minutes},
    "NodeRestarting": lambda minutes: {"starts": minutes},
    "ClusterDown": lambda minutes: {"down": minutes},
    "AllTargetsMissing": lambda minutes: {"undiscovered": minutes},
    "TargetsMissing": lambda minutes: {"undiscovered": minutes},
    "NoQuorum": gauge("tolerated_failures", -1),
    "NoFaultTolerance": gauge("tolerated_failures", 0),
    "PeerUnreachable": gauge('peer_up{peer="3"}', 0),
    "DiskFailing": gauge('disk_state{state="hangs"}', 1),
    "DiskAlmostFull": gauge("disk_available_bytes", GIB),
    "SlowCommits": slow("commit_duration_seconds"),
    "SlowRequests": slow("request_duration_seconds", 'operation="put",'),
    "RequestsFailing": lambda minutes: {
        "changes": {'requests_total{operation="put",result="unavailable"}': counter(minutes, 100)}
    },
    "Overloaded": gauge(finding("node-overloaded", 1), 1),
    "MoveStalled": gauge("move_progress_ratio", 0.5),
    "ClockWrong": gauge("clock_offset_seconds", 9),
    "TimeUnknown": gauge("time_known", 0),
    "FrequentElections": lambda minutes: {"changes": {"raft_term": counter(minutes, 1)}},
    "CertificateExpiring": gauge(EXPIRY, DAY_S),
    "CertificateExpired": gauge(EXPIRY, 0),
    "CertificateRejected": gauge(finding("certificate-rejected", 1), 1),
    "ConnectionsHigh": gauge(finding("connections-high", 1), 1),
    "DiskDamaged": gauge(finding("disk-damaged", 1), 1),
    "NodeIdsLow": gauge(finding("node-ids-low"), 1),
    "StopWaiting": gauge(finding("stop-waiting", 1), 1),
    "RestoreUnfinished": gauge("restore_unfinished", 1),
    "CriticalFinding": gauge(finding("replica-differs", 1), 1),
}


def test_every_rule_has_a_fault_that_comes_and_goes():
    assert {*FAULTS, "RecurringFault"} == set(re.findall(r"alert: Paxoskv(\w+)", RULES.read_text()))


@pytest.mark.parametrize("rule", FAULTS)
@pytest.mark.parametrize(("lasts", "period"), [(1, 2), (4, 7)], ids=["1 of 2 minutes", "4 of 7 minutes"])
def test_a_fault_that_comes_and_goes_fires_an_alert_that_ends_after_it(tmp_path, rule, lasts, period):
    fault = FAULTS[rule]([minute for minute in range(1, 60) if minute % period < lasts])
    victims = (1, 2, 3) if rule in ("ClusterDown", "AllTargetsMissing") else (1,)
    targets = [target(node, **(fault if node in victims else {}), minutes=125) for node in (1, 2, 3)]
    alerts = [f'ALERTS{{alertstate="firing",{label}="Paxoskv{rule}"}}' for label in ("alertname", "rule")]
    fired = " or ".join(f"group(last_over_time({each}[1h]))" for each in alerts)
    # A move whose progress keeps changing has not stalled.
    expected = [] if rule == "MoveStalled" else [{"labels": "{}", "value": 1}]
    evaluate(
        tmp_path,
        targets,
        {"expr": fired, "eval_time": "60m", "exp_samples": expected},
        {"expr": "ALERTS", "eval_time": "125m", "exp_samples": []},
    )
