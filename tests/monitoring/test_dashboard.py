"""The dashboard in Chromium."""

import json
import shlex
import subprocess
import sys

import pytest
from click.testing import CliRunner
from harness.browser import page_or_skip
from harness.monitoring import fetch, http_address, wait_until
from harness.processes import running_cluster, started

import paxoskv.sync
from paxoskv.cli import main
from paxoskv.tools.local.launcher import free_base_port


@pytest.fixture(scope="module")
def page(tmp_path_factory):
    with page_or_skip(tmp_path_factory.mktemp("profile")) as opened:
        yield opened


def texts(page, selector):
    return page.run(f"[...document.querySelectorAll({selector!r})].map((each) => each.textContent)")


def wait_for_banner(page, word):
    wait_until(lambda: "".join(texts(page, "#health")).startswith(word))


def open_dashboard(page, address):
    page.call("Page.navigate", url="about:blank")
    page.fetched.clear()
    page.complaints.clear()
    page.call("Page.navigate", url=f"http://{address}/")
    wait_for_banner(page, "healthy")


@pytest.mark.smoke
def test_it_follows_a_sharded_cluster_while_nodes_are_killed(page, tmp_path):
    with running_cluster(tmp_path, 4, replicas=3, http=True) as cluster:
        open_dashboard(page, http_address(cluster, 1))
        assert sum(int(share.rstrip("%")) for share in texts(page, "#slots .muted")) == 300
        with paxoskv.sync.connect(cluster.endpoints, prefer=1) as kv:
            rate_of_node_2 = "#nodes tr:nth-child(2) td:nth-child(7)"
            wait_until(lambda: kv.put("secret", "secret") and texts(page, rate_of_node_2)[0].strip("0").isdigit())
        assert float(texts(page, "#p99")[0].replace(",", "")) > 0
        assert "secret" not in texts(page, "body")[0]

        cluster.kill(2)
        wait_for_banner(page, "degraded")
        assert texts(page, "#nodes span") == ["up", "down", "up", "up"]
        assert texts(page, "#slots .unavailable")
        cluster.kill(3)
        wait_for_banner(page, "no quorum")
        assert page.complaints == []
        assert all(url.startswith((f"http://{http_address(cluster, 1)}/", "data:")) for url in page.fetched)

        cluster.kill(1)
        wait_for_banner(page, "disconnected")
        cluster.start(1)
        wait_for_banner(page, "no quorum")


@pytest.mark.extended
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
        assert texts(page, "#nodes span") == ["up"] * 3
        wait_until(lambda: fetch(address, "/readyz")[0] == 200)
        result = CliRunner().invoke(
            main, ["health", "--endpoints", f"127.0.0.1:{base + 1}", "--timeout", "30"], env=variables
        )
        assert "3 of 3 nodes available" in result.output
        served = fetch(address, "/metrics")[1] + fetch(address, "/overview.json")[1]
        assert all(variables[name] not in served for name in ("PAXOSKV_USER", "PAXOSKV_PASSWORD"))
        process.terminate()


@pytest.mark.extended
def test_it_shows_a_move_keeps_names_as_text_and_fits_a_phone(page, tmp_path):
    with running_cluster(tmp_path, 1, http=True) as cluster:
        open_dashboard(page, http_address(cluster, 1))
        overview = json.loads(fetch(http_address(cluster, 1), "/overview.json")[1])
        name = "<em>x</em>"
        joining = {"id": 2, "zone": name, "client": name, "state": "joining", "progress": 0.4, "copied_keys": 1200}
        overview["members"].append(overview["members"][0] | joining)
        overview |= {"cluster": name, "moving": True, "ranges": [{"start": 0, "end": 100, "old": [1], "new": [2]}]}
        page.run(f"window.fetch = async () => Response.json({json.dumps(overview)})")
        wait_until(lambda: texts(page, "#move") == ["Moving 100 slots."])
    assert texts(page, "#progress span") == ["Node 2", "40%, 1,200 keys"]
    assert (texts(page, "#cluster"), texts(page, "em")) == ([name], [])
    page.size(360, 700)
    assert page.run("document.documentElement.scrollWidth") == 360
