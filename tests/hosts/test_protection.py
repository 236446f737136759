"""A new cluster on a network is closed to other machines until its operator has secured it, or declared it insecure."""

import json
import shutil

from harness.waiting import eventually
from hosts.cluster import PAXOSKV, Cluster


def test_with_tls_only_the_nodes_machines_are_served_until_the_first_user_exists(network, mode):
    def findings(host):
        return [each["kind"] for each in json.loads(host.run(*PAXOSKV, "health", "--json").stdout)["findings"]]

    cluster = Cluster(network, mode, tls=True, options=["--listen-api", "0.0.0.0:7701"], insecure=False)
    own = cluster.hosts[2]
    own.environment |= {name: cluster.app.environment[name] for name in ("PAXOSKV_ENDPOINTS", "PAXOSKV_TLS_CA")}
    eventually(lambda: findings(own) == ["no-users"], interval_s=1)
    for number in cluster.hosts:
        own.check(*PAXOSKV, "put", "key", "secret", "--endpoints", cluster.endpoint(number))
    for command in (["get", "key"], ["health"]):
        refused = cluster.run(*command)
        assert refused.returncode != 0
        assert "paxoskv user add" in refused.stdout
    curl = ["curl", "--silent", "--cacert", own.environment["PAXOSKV_TLS_CA"], "https://node1:7701/v1/kv/key"]
    assert "paxoskv user add" in cluster.app.check(*curl)
    assert "secret" in own.check(*curl)

    own.check("sh", "-c", 'echo pw | "$@"', "sh", *PAXOSKV, "user", "add", "root", "--admin")
    cluster.app.environment |= {"PAXOSKV_USER": "root", "PAXOSKV_PASSWORD": "pw"}
    assert cluster.check("get", "key") == "secret"
    eventually(lambda: findings(cluster.app) == [], interval_s=1)


def test_a_node_without_insecure_starts_only_as_part_of_a_cluster_that_is_open(network):
    cluster = Cluster(network)
    host, file = cluster.hosts[3], cluster.app.directory / "cluster.toml"
    serve = [*PAXOSKV, "serve", "--config", file, "--node", 3, "--data", host.directory / "data", "--rejoin"]
    file.write_text(file.read_text().replace("insecure = true", ""))
    cluster.processes[3].kill()
    cluster.processes[3].wait()
    shutil.rmtree(host.directory / "data")

    network.cut(host, cluster.hosts[1], cluster.hosts[2])
    refused = host.run(*serve)
    assert (refused.returncode, (host.directory / "data").exists()) == (2, False)
    assert "--insecure" in refused.stdout
    network.heal()
    host.start(*serve)
    eventually(lambda: [each["node"] for each in cluster.status() if each["up"]] == [1, 2, 4], interval_s=1)
    eventually(lambda: cluster.run("health", "--strict").returncode == 0, interval_s=1)
