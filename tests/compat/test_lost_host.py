"""The last host of release 0.2.0 is lost during an upgrade: docs/guides/upgrade.md."""

import pytest
from harness.deployment import DEPLOY, Hosts
from harness.waiting import eventually

from compat.release import MODES, THIRD


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("commit", [THIRD])
def test_apply_names_a_command_that_replaces_the_lost_node(release, tmp_path, mode):
    serve, file = "paxoskv serve --config cluster.toml --node", tmp_path / "cluster.toml"
    with Hosts(tmp_path) as hosts:
        hosts.write(0, str(file), (DEPLOY / "cluster.toml").read_text().replace('"paxos"', f'"{mode}"'))
        hosts.start(0, f"{serve} 1")
        hosts.start(1, f"{serve} 2")
        hosts.start(2, f"python -m {serve} 3", {"PYTHONPATH": str(release.source)})
        eventually(lambda: hosts.spawn(0, "paxoskv health").wait() == 0)
        hosts.run("paxoskv put key value")
        hosts.stop(2)
        trial = "cp cluster.toml trial.toml; paxoskv config add-host --config trial.toml other 2>&1"
        assert "warning: a file cannot be applied" in hosts.run(trial)
        file.write_text(file.read_text().replace("epoch = 1", "epoch = 2").replace("id = 3", "id = 4"))
        hosts.start(2, f"{serve} 4")
        eventually((tmp_path / "node-4/node.json").exists)

        refusal = hosts.run("paxoskv member apply --config cluster.toml 2>&1", code=3)
        assert "serve --join ADDRESS --replace ID" in refusal
        assert "restart" not in refusal
        hosts.stop(2)
        hosts.start(2, f"{serve} 4 --join paxoskv-0:7401 --replace 3")
        eventually(lambda: hosts.spawn(0, "paxoskv health --without 1").wait() == 0)
        hosts.stop(0)
        assert hosts.run("paxoskv get key") == "value"
