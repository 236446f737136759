"""Follows docs/guides/kubernetes.md on real controllers, under a load that checks every acknowledged write."""

import json
import os
import re
import signal
import time

import pytest
from compat.release import FIFTH, PREVIOUS
from harness.deployment import BIN
from harness.downloads import check
from harness.examples import commands, is_shown, transcript
from harness.manual import REPOSITORY, example, read_page
from harness.waiting import eventually
from kubernetes import images
from kubernetes.control_plane import NAMESPACE, ControlPlane
from kubernetes.kubelet import Kubelet
from kubernetes.load import Load

PAGE = "docs/guides/kubernetes.md"
VERSIONS = os.environ.get("KUBERNETES_VERSIONS", "1.33.4 1.34.3").split()
MANIFEST = "deploy/kubernetes.yaml"
[IMAGE] = re.findall(r"image: (\S+)", (REPOSITORY / MANIFEST).read_text())
PODS = ["paxoskv-0", "paxoskv-1", "paxoskv-2"]
WAIT = "kubectl rollout status statefulset/paxoskv"
HOLD_S = 15
"""How long a pod must stay. That is longer than a node waits once it has no quorum."""

DEPLOY = example(PAGE, "paxoskv-0 -- paxoskv health")
CHOOSE_OPEN = example(PAGE, "PAXOSKV_INSECURE=1")
CHOOSE_TLS = example(PAGE, "--shared --host")
FORGET_CHOICE = re.search(r"`(kubectl delete [^`]*paxoskv-security)`", read_page(PAGE))[1]
RESTART = example(PAGE, "rollout restart")
DRAIN, UNCORDON = commands(example(PAGE, "kubectl drain"))
REPLACE = example(PAGE, "delete pvc data-paxoskv-2")
LET_PODS_JOIN = example(PAGE, "PAXOSKV_JOIN=paxoskv:7401")
GROW = example(PAGE, "--replicas=4")
BACK_UP = example(PAGE, "paxoskv backup")
START_EMPTY = example(PAGE, "delete pvc -l")
RESTORE = example(PAGE, "cat > /tmp/monday.backup")
DELETE = example(PAGE, "kubectl delete -f")


class Cluster:
    def __init__(self, shell, kubelet, load):
        self.shell, self.kubelet, self.load, self.run = shell, kubelet, load, shell.run

    def deploy(self):
        self.run(DEPLOY)
        self.wait_for_members(1, 2, 3)
        self.load.start()
        self.kubelet.fewest_running = 3

    def use_released_manifest(self, commit):
        """Put a release's manifest, with the image of 0.6.0, into the clone. Return the function that undoes this."""
        path, released = self.shell.directory / MANIFEST, check("git", "show", f"{commit}:{MANIFEST}", cwd=REPOSITORY)
        current = path.read_text()
        path.write_text(re.sub(r"image: \S+", f"image: {PREVIOUS}", released))
        return lambda: path.write_text(current)

    def edit_manifest(self, old, new):
        path = self.shell.directory / MANIFEST
        assert old in path.read_text()
        path.write_text(path.read_text().replace(old, new))

    def until(self, condition):
        return eventually(lambda: self.kubelet.check() or condition(), timeout_s=180, interval_s=0.2)

    def health(self):
        output = self.run("kubectl exec paxoskv-1 -- paxoskv health --json 2>/dev/null", code=None)
        return json.loads(output or "{}")

    def wait_for_members(self, *ids, findings=()):
        """Wait until exactly these nodes are members, and nothing is wrong."""

        def is_settled():
            health = self.health()
            kinds = [each["kind"] for each in health.get("findings", ())]
            return [each["node"] for each in health.get("members", ())] == [*ids] and kinds == [*findings]

        eventually(lambda: self.kubelet.check() or is_settled(), timeout_s=180, interval_s=2)

    def uids(self):
        return {name: pod.uid for name, pod in self.kubelet.pods.items()}

    def break_pod(self, name):
        """Kill a pod's container. It cannot start again until the pod has another memory limit."""
        pod = self.kubelet.pods[name]
        self.kubelet.too_little_memory.add((name, pod.memory))
        pod.container.signal(signal.SIGKILL)
        self.until(lambda: not pod.is_running)

    def check_that_pods_wait(self, *names):
        """The pods must be deleted, and yet go on serving."""
        pods = [self.kubelet.pods[name] for name in names]
        self.until(lambda: all(pod.is_terminating for pod in pods))
        time.sleep(HOLD_S)
        self.load.wait_for_writes()
        assert all(pod.is_running for pod in pods)

    def check_gone(self):
        self.until(lambda: not self.kubelet.api.list("pods"))

    def delete_namespace(self):
        """Wait only for the pods. The controller then looks at the namespace again at its next periodic sync."""
        self.run(f"kubectl delete namespace {NAMESPACE} --wait=false")
        self.check_gone()

    def finish(self):
        self.load.finish()
        assert self.kubelet.fewest_running >= 2, "a majority of the pods was down"


@pytest.fixture(scope="session", params=VERSIONS)
def programs(request):
    return images.install(f"kubernetes-server={request.param}", f"kubernetes-client={request.param}", "etcd")


@pytest.fixture
def cluster(programs, network, shell, image, released_images, tmp_path):
    api, clients = ControlPlane(programs, network.hosts["operator"]), network.add_host("clients")
    (directory := tmp_path / "pods").mkdir()
    with Kubelet(api, network, directory, {IMAGE: image, **released_images}, clients) as kubelet:
        real = f'exec {programs / "kubectl"} --kubeconfig={api.kubeconfig} "$@"'
        shell.add_program("kubectl", f'[ "$1" = exec ] || {real}\n{shell.serve(kubelet.exec)}')
        for _ in PODS:
            kubelet.add_host()
        shell.run(CHOOSE_OPEN)
        yield Cluster(shell, kubelet, Load(clients, ",".join(f"{pod}.paxoskv-nodes:7401" for pod in PODS)))


def set_memory(limit):
    return f"kubectl set resources statefulset/paxoskv --limits=memory={limit}"


@pytest.mark.parametrize("ipv6", [False, True], ids=["ipv4", "ipv6"])
def test_a_cluster_is_created_restarted_deleted_and_brought_back(cluster):
    cluster.deploy()
    before = cluster.uids()
    cluster.run(RESTART)
    assert set(before.values()).isdisjoint(cluster.uids().values())
    before = cluster.uids()
    cluster.run("kubectl delete pod --all")
    cluster.run(WAIT)
    assert set(before.values()).isdisjoint(cluster.uids().values())
    cluster.finish()

    cluster.run(DELETE)
    cluster.check_gone()
    cluster.run(DEPLOY)
    cluster.load.check()


def test_the_manifest_of_0_4_0_loses_its_quorum_in_a_rollout_with_a_pod_down(cluster):
    """This shows that the next test can fail."""
    cluster.use_released_manifest(FIFTH)
    cluster.deploy()
    cluster.break_pod("paxoskv-0")
    cluster.run(set_memory("2Gi"))
    cluster.until(lambda: cluster.kubelet.fewest_running == 1)


@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_a_rollout_waits_for_a_pod_that_is_down_until_that_has_the_new_template(cluster, mode):
    cluster.edit_manifest('mode = "paxos"', f'mode = "{mode}"')
    cluster.deploy()
    cluster.break_pod("paxoskv-0")
    cluster.run(set_memory("2Gi"))
    cluster.check_that_pods_wait("paxoskv-2")
    [(command, shown)] = transcript(example(PAGE, "waits until it is safe to stop"))
    assert is_shown(shown, cluster.run(command, code=1))
    cluster.run(example(PAGE, "kubectl delete pod paxoskv-0"))
    cluster.run(WAIT)
    assert [pod.memory for pod in cluster.kubelet.pods.values()] == ["2Gi"] * 3
    cluster.finish()


def test_a_second_change_of_the_template_costs_no_quorum_although_it_deletes_all_running_pods(cluster):
    cluster.deploy()
    cluster.break_pod("paxoskv-0")
    cluster.run("kubectl delete pod paxoskv-1 --wait=false")
    cluster.run(set_memory("2Gi"))
    cluster.check_that_pods_wait("paxoskv-1", "paxoskv-2")
    cluster.run("kubectl delete pod paxoskv-0")
    cluster.run(WAIT)
    cluster.finish()


def test_a_rollout_waits_while_a_peer_dials_the_old_address_of_a_ready_pod(cluster):
    cluster.deploy()
    cluster.kubelet.stale_names.add("paxoskv-0")
    rollout = cluster.shell.start(RESTART)
    cluster.check_that_pods_wait("paxoskv-1")
    assert "the remaining nodes do not all reach each other" in cluster.kubelet.pods["paxoskv-1"].log.read_text()
    cluster.kubelet.stale_names.clear()
    cluster.shell.finish(rollout)
    cluster.finish()


def test_a_template_that_cannot_start_stops_one_pod_and_is_undone(cluster):
    cluster.deploy()
    before = cluster.uids()
    cluster.run("kubectl set env statefulset/paxoskv PAXOSKV_CACHE_BYTES=plenty")
    cluster.until(lambda: any(pod.starts > 2 for pod in cluster.kubelet.pods.values()))
    assert [name for name in PODS if cluster.uids()[name] != before[name]] == ["paxoskv-2"]
    cluster.run(example(PAGE, "rollout undo"))
    cluster.run(WAIT)
    cluster.finish()


def test_drains_wait_for_each_other_and_for_a_pod_that_is_ready_but_cannot_stand_in(cluster):
    def drain(pod):
        return DRAIN.replace("host-2", hosts[pod])

    cluster.deploy()
    hosts = {name: pod.spec["nodeName"] for name, pod in cluster.kubelet.pods.items()}
    cluster.kubelet.stale_names.add("paxoskv-0")
    cluster.run(drain("paxoskv-2"))
    second = cluster.shell.start(drain("paxoskv-1"))
    time.sleep(HOLD_S)
    assert not cluster.kubelet.pods["paxoskv-1"].is_terminating, "the disruption budget refuses the eviction"
    cluster.run(UNCORDON.replace("host-2", hosts["paxoskv-2"]))
    cluster.check_that_pods_wait("paxoskv-1")
    cluster.kubelet.stale_names.clear()
    cluster.shell.finish(second)
    cluster.kubelet.add_host()
    cluster.run(WAIT)
    assert cluster.kubelet.pods["paxoskv-1"].spec["nodeName"] == "host-3"
    cluster.finish()


@pytest.mark.parametrize(
    "command",
    [
        DELETE,
        "kubectl delete statefulset/paxoskv --cascade=foreground",
        "kubectl scale statefulset/paxoskv --replicas=0",
        f"kubectl delete namespace {NAMESPACE}",
    ],
    ids=["the manifest", "the set", "its replicas", "the namespace"],
)
def test_deleting_ends_although_a_pod_is_down_and_a_rollout_waits(cluster, command):
    cluster.deploy()
    cluster.break_pod("paxoskv-0")
    cluster.run(set_memory("2Gi"))
    cluster.until(lambda: "waiting to stop" in cluster.kubelet.pods["paxoskv-2"].log.read_text())
    cluster.load.finish()
    cluster.run(command)
    cluster.check_gone()


def test_deleting_the_namespace_of_a_healthy_cluster_ends(cluster):
    cluster.deploy()
    cluster.finish()
    cluster.delete_namespace()
    cluster.run(f"kubectl wait --for=delete namespace/{NAMESPACE} --timeout=6m")


def test_a_client_in_another_namespace_reaches_every_node_once_they_advertise_qualified_names(cluster, network):
    def back_up():
        command = [
            "backup",
            "--json",
            "--allow-non-atomic",
            "--timeout=2",
            f"--endpoints=paxoskv.{NAMESPACE}.svc:7401",
            "new.backup",
        ]
        return json.loads(host.check(BIN / "paxoskv", *command).splitlines()[-1])["atomic"]

    cluster.kubelet.other_namespace.append(host := network.add_host("elsewhere"))
    cluster.deploy()
    assert not back_up()
    cluster.run(example(PAGE, "paxoskv-nodes.shop.svc:7401'"))
    cluster.wait_for_members(1, 2, 3)
    assert back_up()
    cluster.run("kubectl exec paxoskv-0 -- paxoskv health --without paxoskv-2")
    cluster.finish()


def test_sigint_stops_a_pod_that_waits(cluster):
    cluster.deploy()
    cluster.break_pod("paxoskv-0")
    pod = cluster.kubelet.pods["paxoskv-2"]
    cluster.run("kubectl delete pod paxoskv-2 --wait=false")
    cluster.until(lambda: "waiting to stop" in pod.log.read_text())
    cluster.run(example(PAGE, "kill -INT"))
    cluster.until(lambda: cluster.uids().get("paxoskv-2", pod.uid) != pod.uid)
    cluster.load.wait_for_writes()
    cluster.load.stop()
    cluster.load.check()


def test_a_hung_node_is_restarted_within_its_container(cluster):
    cluster.deploy()
    pod = cluster.kubelet.pods["paxoskv-2"]
    starts, pid = pod.starts, re.findall(r'event="node started".* pid=(\d+)', pod.log.read_text())[-1]
    cluster.run(f"kubectl exec paxoskv-2 -- sh -c 'kill -STOP {pid}'")
    cluster.until(lambda: not pod.is_ready)
    cluster.until(lambda: "node hangs" in pod.log.read_text())
    cluster.until(lambda: pod.is_ready)
    assert pod.starts == starts
    cluster.finish()


def test_a_node_is_replaced_added_and_removed_and_a_backup_is_restored(cluster):
    cluster.deploy()
    cluster.run(REPLACE)
    cluster.wait_for_members(1, 2, 4)
    cluster.kubelet.add_host()
    cluster.run(LET_PODS_JOIN)
    cluster.run(GROW)
    cluster.wait_for_members(1, 2, 4, 5)
    assert cluster.kubelet.fewest_running == 2

    # The operator applies a new template, and has forgotten to raise `replicas` in the manifest.
    cluster.kubelet.fewest_running = 4
    cluster.edit_manifest("cpu: 500m", "cpu: 600m")
    cluster.run(f"kubectl apply -f {MANIFEST}")
    cluster.until(lambda: "paxoskv-3" not in cluster.kubelet.pods)
    time.sleep(HOLD_S)
    cluster.run(GROW)
    cluster.wait_for_members(1, 2, 4, 5)
    assert cluster.kubelet.fewest_running == 3, "four members need three"

    cluster.run(example(PAGE, "member remove"))
    cluster.wait_for_members(1, 2, 4)
    saved = cluster.load.count()
    cluster.run(BACK_UP)
    cluster.load.wait_for_writes()
    assert cluster.load.failures() == []

    # The writers keep running, as an application that its operator has forgotten.
    cluster.run(START_EMPTY)
    cluster.until(lambda: re.match("BadRequest.*rebuilt", "".join(cluster.load.failures()[-1:])))
    cluster.load.stop()
    cluster.run(RESTORE)
    cluster.load.check(saved)


def test_tls_and_users_survive_a_renewal_growth_a_replacement_and_a_restore(cluster, network):
    def expiry_dates():
        return {each["certificate_expires_at"] for each in cluster.health()["members"]}

    load = cluster.load
    cluster.run(FORGET_CHOICE)
    cluster.run(f"kubectl apply -f {MANIFEST}")
    cluster.until(lambda: sum(pod.starts > 1 for pod in cluster.kubelet.pods.values()) == 3)
    assert "without TLS" in cluster.kubelet.pods["paxoskv-0"].log.read_text()
    cluster.run(CHOOSE_TLS)
    assert "no users yet" not in cluster.run(DEPLOY)
    load.variables |= {"PAXOSKV_TLS_CA": cluster.shell.directory / "certs/ca.crt"}
    outside = [
        BIN / "paxoskv",
        "get",
        "key",
        "--endpoints=paxoskv:7401",
        f"--tls-ca={load.variables['PAXOSKV_TLS_CA']}",
    ]
    assert "no users yet" in network.hosts["clients"].run(*outside).stdout
    (cluster.shell.directory / "password").write_text("secret")
    cluster.run(example(PAGE, "user add root"))
    load.variables |= {"PAXOSKV_USER": "root", "PAXOSKV_PASSWORD": "secret"}
    cluster.run(DELETE)
    cluster.check_gone()
    cluster.deploy()  # The cluster returns with TLS and the login.

    [first] = expiry_dates()
    cluster.run(example(PAGE, "--peer paxoskv-3"))
    cluster.until(lambda: min(expiry_dates()) > first)
    cluster.run(REPLACE)
    cluster.wait_for_members(1, 2, 4)
    cluster.kubelet.add_host()
    cluster.run(LET_PODS_JOIN)
    cluster.run(GROW)
    cluster.wait_for_members(1, 2, 4, 5)
    cluster.finish()

    cluster.run(BACK_UP)
    cluster.run(START_EMPTY)
    assert "restored 1 user" in cluster.run(RESTORE)
    load.check()
    assert (cluster.shell.directory / "monday.backup").stat().st_mode & 0o077 == 0


def test_a_cluster_of_0_6_0_adopts_the_manifest(cluster, image):
    use_current_manifest = cluster.use_released_manifest(PREVIOUS)
    cluster.deploy()
    use_current_manifest()
    cluster.run(example(PAGE, "paxoskv status"))
    assert [pod.container.image for pod in cluster.kubelet.pods.values()] == [image] * 3
    for pod in cluster.kubelet.pods.values():
        assert [name for name in pod.spec["containers"][0] if name.endswith("Probe")] == ["readinessProbe"]

    before = cluster.uids()
    cluster.run("kubectl delete pod --all")
    cluster.run(WAIT)
    assert set(before.values()).isdisjoint(cluster.uids().values())
    cluster.finish()
    cluster.delete_namespace()


def test_the_manifest_of_0_6_0_works_with_the_new_image(cluster, image):
    cluster.use_released_manifest(PREVIOUS)
    cluster.deploy()
    cluster.edit_manifest(f"image: {PREVIOUS}", f"image: {IMAGE}")
    cluster.run(DEPLOY)
    assert [pod.container.image for pod in cluster.kubelet.pods.values()] == [image] * 3
    cluster.run(REPLACE)  # That manifest gives the new node no --insecure, so it asks its cluster.
    cluster.wait_for_members(1, 2, 4, findings=["cluster-open"])
    cluster.finish()
    cluster.delete_namespace()


@pytest.mark.parametrize("has_tls", [False, True], ids=["plain", "tls"])
def test_pods_with_two_nodes_keep_their_replicas_on_different_hosts(cluster, has_tls):
    cluster.deploy()
    cluster.finish()
    if has_tls:
        cluster.run(FORGET_CHOICE)
        cluster.run(CHOOSE_TLS)
        cluster.run(example(PAGE, "kubectl wait --for=delete"))
        (cluster.shell.directory / "password").write_text("secret")
        cluster.run(example(PAGE, "user add root"))
        cluster.run(RESTART)
        cluster.load.variables |= {"PAXOSKV_USER": "root", "PAXOSKV_PASSWORD": "secret"}
        cluster.load.variables["PAXOSKV_TLS_CA"] = cluster.shell.directory / "certs/ca.crt"
    cluster.wait_for_members(1, 2, 3)
    cluster.load.start()
    cluster.kubelet.fewest_running = 3
    cluster.run(example(PAGE, "--patch-file deploy/kubernetes-cores.yaml"))
    cluster.run(example(PAGE, "set-nodes-per-host"))
    if has_tls:
        cluster.run(example(PAGE, "--peer paxoskv-3"))
    cluster.run(example(PAGE, "member apply"))
    cluster.wait_for_members(*range(1, 7))
    listed = json.loads(cluster.run("kubectl exec paxoskv-0 -- paxoskv member list --json 2>/dev/null"))
    assert ({each["share"] for each in listed["members"]}, listed["shared_zones"]) == ({0.5}, [])

    cluster.run(RESTART if has_tls else REPLACE)
    cluster.wait_for_members(*(range(1, 7) if has_tls else (1, 2, 4, 5, 7, 8)))
    cluster.run(DRAIN)
    time.sleep(HOLD_S)
    pods = json.loads(cluster.run("kubectl get pods -o json"))["items"]
    assert sorted([each["spec"].get("nodeName", "") for each in pods]) == ["", "host-0", "host-1"]
    cluster.finish()
