"""What `paxoskv cluster` and `paxoskv status` tell a newcomer. No node runs."""

import pytest
from cli.calling import rows

from paxoskv.cli import make_console
from paxoskv.cli.cluster import cluster, status
from paxoskv.tools.local.launcher import LocalCluster, prepare


@pytest.mark.parametrize(("user", "unset"), [("", []), ("admin", ["  unset PAXOSKV_USER"])])
def test_the_greeting_has_one_command_a_line_and_unsets_only_what_is_set(tmp_path, monkeypatch, capsys, user, unset):
    for name, value in {"PAXOSKV_TLS_CA": "", "PAXOSKV_USER": user, "PAXOSKV_PASSWORD": ""}.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(cluster, "format_command", lambda *words: " ".join(["paxoskv", *words]))
    cluster._report_all_ready(False, LocalCluster(prepare(tmp_path, 3, 7400, None)), None)
    assert capsys.readouterr().out.splitlines()[1:] == [
        *unset,
        "  export PAXOSKV_ENDPOINTS=127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403",
        "  paxoskv put greeting hello",
        "  paxoskv get greeting",
    ]


@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_the_status_shows_the_mode(capsys, mode):
    make_console().print(status._table([{"address": "a:1", "up": True, "node": 1, "mode": mode}], set(), ""))
    assert rows(capsys.readouterr().out)["mode"] == [mode]
