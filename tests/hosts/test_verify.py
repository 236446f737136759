"""The guide's example of `verify` with fault commands, on a cluster with TLS and a user who has only one prefix."""

import json
import shlex

from harness.examples import commands
from harness.manual import example
from hosts.cluster import PAXOSKV, Cluster

GUIDE = "docs/guides/verify.md"


def install_ssh(cluster):
    """Stand in for ssh with a script that enters a node's network namespace, and refuses any other host."""
    cases = "".join(f"root@{host.name}) pid={host.pid};; " for host in cluster.hosts.values())
    script = cluster.app.directory / "ssh"
    script.write_text(f'#!/bin/sh\ncase $1 in {cases}*) exit 255;; esac\nshift\nexec nsenter -t $pid -n sh -c "$*"\n')
    script.chmod(0o755)
    cluster.app.environment["PATH"] = f"{cluster.app.directory}:{cluster.app.environment['PATH']}"


def add_user(cluster, name, *rights):
    cluster.app.check("sh", "-c", 'echo long-enough | "$@"', "sh", *PAXOSKV, "user", "add", name, *rights)


def test_verify_isolates_hosts_with_the_commands_of_the_guide(network, mode):
    cluster = Cluster(network, mode, tls=True)
    environment = cluster.app.environment
    install_ssh(cluster)
    add_user(cluster, "root", "--admin")
    environment |= {"PAXOSKV_USER": "root", "PAXOSKV_PASSWORD": "long-enough"}
    add_user(cluster, "tester", "--read", "tests/", "--write", "tests/")
    (cluster.app.directory / "isolate.nft").write_text(example(GUIDE, "chain input"))
    [command] = commands(example(GUIDE, "--fault-command isolate"))
    ca = environment.pop("PAXOSKV_TLS_CA")
    login = ("--tls-ca", ca, "--user", "tester", "--prefix", "tests/")
    cluster.check(*shlex.split(command)[1:], *login, "--duration", 12, "--fault-duration", 3)

    summary = json.loads((cluster.app.directory / "verify-hosts" / "summary.json").read_text())
    assert (summary["verdict"], summary["locks"]["verdict"], summary["keys_deleted"]) == ("ok", "ok", True)
    assert summary["final_reads"] == dict.fromkeys(map(cluster.endpoint, cluster.hosts), True)
    assert {(fault["started"], fault["healed"]) for fault in summary["faults"]} == {(True, True)}
    assert summary["availability"]["isolate"]["calls_succeeded"]
    assert any('event="peer silent"' in cluster.log(node) for node in cluster.hosts), "the fault had an effect"
    assert summary["warnings"] == []
    assert [host.check("nft", "list", "ruleset") for host in cluster.hosts.values()] == [""] * 3
    assert "no keys" in cluster.run("scan", "--tls-ca", ca).stdout
