"""The `paxoskv lock` and `paxoskv watch` examples run in a shell, with scripts for the programs they name."""

import json
import os

import pytest
from harness.deployment import BIN, Hosts
from harness.examples import commands
from harness.manual import example
from harness.waiting import eventually

import paxoskv.sync

GUIDE = "docs/guides/coordinate.md"


@pytest.fixture
def hosts(endpoints, tmp_path):
    with Hosts(tmp_path) as hosts:
        hosts.shell |= {"PAXOSKV_ENDPOINTS": endpoints, "PATH": f"{tmp_path}:{BIN}:{os.environ['PATH']}"}
        yield hosts


def install_script(path, text):
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)


def test_commands_run_under_a_lock_and_a_busy_report_is_skipped(hosts, endpoints):
    for name in ("migrate.sh", "report.sh", "make"):
        install_script(hosts.folder / name, 'echo "$PAXOSKV_LOCK_TOKEN"')
    migrate, report, build = commands(example(GUIDE, "paxoskv lock locks/"))
    assert int(hosts.run(migrate)) > 0
    with paxoskv.sync.connect(endpoints, timeout=60) as kv, kv.lock("locks/report", 60), kv.lock("locks/builds", 60):
        assert hosts.run(report, code=3) == ""
        assert int(hosts.run(build)) > 0


def test_the_record_of_the_cron_line_says_where_and_how_the_job_ran(hosts):
    install_script(hosts.folder / "report.sh", "exit 7")
    hosts.run(example(GUIDE, "--once-per").removeprefix("0 * * * * "), code=7)
    record = json.loads(hosts.run(example(GUIDE, "#last")))
    assert (record["result"], record["failure"]) == ("failed", "exit code 7")
    assert record["holder"].startswith(f"{os.uname().nodename} pid ")
    assert record["period"].endswith(":00:00Z")


def test_commands_run_on_each_change(hosts, endpoints):
    configuration, log = hosts.path(0, "/etc/nginx/app.conf"), hosts.folder / "log"
    configuration.parent.mkdir(parents=True)
    log.touch()
    install_script(hosts.folder / "nginx", f'echo "nginx $* $(cat {configuration})" >> log')
    install_script(hosts.folder / "update-upstream.sh", 'echo "$PAXOSKV_WATCH_KEY $(cat)" >> log')
    for host, command in enumerate(commands(example(GUIDE, "paxoskv watch"))):
        hosts.start(host, command)
    with paxoskv.sync.connect(endpoints, timeout=60) as kv:
        kv.put("config/nginx", "gzip on;")
        kv.put("services/web", "here")
    eventually(lambda: sorted(log.read_text().splitlines()) == ["nginx -s reload gzip on;", "services/web here"])
