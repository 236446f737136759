"""A stand-in for all that Kubernetes leaves to its hosts: the kubelet, a volume provisioner and DNS.

It runs the pods that the real scheduler has placed, as their specifications say: variables, volumes, probes, restarts,
and SIGTERM followed by the grace period. It refuses a specification with a field that would change any of these.
Names follow the real EndpointSlices, as in CoreDNS. A Service's name gives its ready pods, not a virtual address.
"""

import base64
import math
import os
import re
import shutil
import signal
import threading
import time
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime

from kubernetes.containers import Container, publish_names
from kubernetes.control_plane import NAMESPACE, PORT

from paxoskv.core.address import Address

_TURN_S = 0.2
_HEARTBEAT_S = 5
_RESTART_S = 3
"""The kubelet waits for 10 s to 5 minutes."""
_UNSUPPORTED = {"initContainers", "hostNetwork", "lifecycle", "command", "workingDir"}


def _timestamp():
    return f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ}"


class Probe:
    """One HTTP probe of one container. `passes` is None until it has succeeded, or has failed often enough."""

    def __init__(self, spec, container, address, pool):
        request, ports = spec["httpGet"], {port["name"]: port["containerPort"] for port in container["ports"]}
        self.spec, self.passes = spec, None
        self._url = f"{request['scheme']}://{Address(address, ports[request['port']])}{request['path']}"
        self._pool, self._attempt, self._failures, self._due_at = pool, None, 0, 0.0

    def advance(self):
        if self._attempt is None and time.monotonic() >= self._due_at:
            self._due_at = time.monotonic() + self.spec["periodSeconds"]
            self._attempt = self._pool.submit(self._ask)
        elif self._attempt is not None and self._attempt.done():
            self._failures = 0 if self._attempt.result() else self._failures + 1
            self._attempt = None
            if not 0 < self._failures < self.spec["failureThreshold"]:
                self.passes = not self._failures
        return self.passes

    def _ask(self):
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        try:
            with opener.open(self._url, timeout=self.spec["timeoutSeconds"]):
                return True
        except urllib.error.HTTPError as error:
            error.close()
        except OSError:
            pass
        return False


class Pod:
    """A pod with one container. It keeps its address and volumes while the container restarts."""

    def __init__(self, kubelet, pod):
        self.spec, self.name, self.uid = pod["spec"], pod["metadata"]["name"], pod["metadata"]["uid"]
        [self._template] = self.spec["containers"]
        assert not _UNSUPPORTED & {*self.spec, *self._template}
        self.container, self.is_terminating, self.is_ready, self.starts = None, False, False, 0
        self.host = kubelet.network.add_host(f"pod-{self.uid[:8]}")
        self.log = kubelet.directory / f"{self.name}.log"
        self._kubelet, self._api = kubelet, kubelet.api
        self._group = self.spec["securityContext"]["fsGroup"]
        self._probes, self._reported, self._projected = {}, None, {}
        self._start_at, self._kill_at, self._has_signalled = 0.0, math.inf, False

    @property
    def is_running(self):
        return self.container is not None and self.container.exit_code is None

    def advance(self, metadata):
        """Take one step. Returns False once the pod has been deleted and its container has ended."""
        self.is_terminating = "deletionTimestamp" in metadata
        if self.container is not None and self.container.exit_code is not None:
            self.container, self.is_ready, self._start_at = None, False, time.monotonic() + _RESTART_S
        if self.container is None and self.is_terminating:
            return False
        # As with the kubelet, a deleted pod's volumes are no longer updated.
        mounts = None if self.is_terminating else self._prepare_volumes()
        if self.container is None:
            if mounts and time.monotonic() >= self._start_at:
                self._start(mounts)
        elif self.is_terminating:
            self._terminate(metadata["deletionGracePeriodSeconds"])
            self.is_ready = bool(self._probes["readiness"].advance())
        else:
            # Only the manifests of earlier releases have these two probes.
            has_started = "startup" not in self._probes or self._probes["startup"].passes
            probe = self._probes.get("liveness" if has_started else "startup")
            if probe and (probe.advance() is False or self._kill_at < math.inf):
                self._terminate(probe.spec.get("terminationGracePeriodSeconds"))
            self.is_ready = bool(has_started and self._probes["readiness"].advance())
        self._report()
        return True

    def _terminate(self, grace_s):
        """Send SIGTERM once, and SIGKILL after the first grace period. The kubelet ignores a later, shorter one too."""
        if self._kill_at == math.inf:
            self._kill_at = time.monotonic() + (grace_s or self.spec["terminationGracePeriodSeconds"])
        self._has_signalled = self._has_signalled or self.container.signal(signal.SIGTERM)
        if time.monotonic() >= self._kill_at:
            self.container.kill()

    def _start(self, mounts):
        kubelet, template = self._kubelet, self._template
        if template["image"] not in kubelet.images or (self.name, self.memory) in kubelet.too_little_memory:
            return
        self.starts, self._kill_at, self._has_signalled = self.starts + 1, math.inf, False
        self._probes = {
            kind: Probe(template[f"{kind}Probe"], template, self.host.address, kubelet.pool)
            for kind in ("startup", "liveness", "readiness")
            if f"{kind}Probe" in template
        }
        self.container = Container(
            kubelet.images[template["image"]],
            self.host,
            self.log,
            name=self.name,
            arguments=template["args"],
            variables=self._variables(),
            mounts=mounts,
            groups=[str(self._group)],
            is_process_1=not self.spec.get("shareProcessNamespace"),
        )

    @property
    def memory(self):
        return self._template["resources"]["limits"]["memory"]

    def _variables(self):
        variables = {"KUBERNETES_SERVICE_HOST": self._api.address, "KUBERNETES_SERVICE_PORT": str(PORT)}
        for source in self._template.get("envFrom", ()):
            match source:
                case {"configMapRef": {"name": name, "optional": True}}:
                    variables |= (self._api.get("configmaps", name) or {}).get("data", {})
                case {"secretRef": {"name": name, "optional": True}}:
                    encoded = (self._api.get("secrets", name) or {}).get("data", {})
                    variables |= {key: base64.b64decode(text).decode() for key, text in encoded.items()}
                case _:
                    raise AssertionError(f"{source} has no stand-in")
        for each in self._template["env"]:
            match each:
                case {"value": text}:
                    text = re.sub(r"\$\((\w+)\)", lambda found: variables.get(found[1], found[0]), text)
                case {"valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}:
                    text = self.name
                case {"valueFrom": {"secretKeyRef": {"name": name, "key": key}}}:
                    text = base64.b64decode(self._api.get("secrets", name)["data"][key]).decode()
                case _:
                    raise AssertionError(f"{each} has no stand-in")
            variables[each["name"]] = text
        return variables

    def _prepare_volumes(self):
        """Return the container's mounts, or None if an object is missing."""
        sources = {volume["name"]: self._prepare_volume(volume) for volume in self.spec["volumes"]}
        mounts = self._template["volumeMounts"]
        mounted = {each["mountPath"]: (sources[each["name"]], not each.get("readOnly")) for each in mounts}
        return mounted if all(sources.values()) else None

    def _prepare_volume(self, volume):
        path = self.host.directory / volume["name"]
        match volume:
            case {"persistentVolumeClaim": {"claimName": name}}:
                path = self._kubelet.directory / self._api.get("persistentvolumeclaims", name)["spec"]["volumeName"]
                (path / "lost+found").mkdir(parents=True, exist_ok=True)
            case {"emptyDir": _}:
                path.mkdir(exist_ok=True)
            case {"configMap": {"name": name, "defaultMode": mode}}:
                found = self._api.get("configmaps", name)
                return self._project(path, found and {key: text.encode() for key, text in found["data"].items()}, mode)
            case {"secret": {"secretName": name, "defaultMode": mode}}:
                found = self._api.get("secrets", name)
                files = found and {key: base64.b64decode(text) for key, text in found["data"].items()}
                if files or not volume["secret"].get("optional"):
                    return self._project(path, files, mode)
                path.mkdir(exist_ok=True)
            case {"projected": {"sources": [{"serviceAccountToken": _}, *_], "defaultMode": mode}}:
                return path if path in self._projected else self._project(path, self._account_files(), mode)
            case _:
                raise AssertionError(f"{volume} has no stand-in")
        os.chown(path, 0, self._group)
        path.chmod(0o2775)
        return path

    def _account_files(self):
        request = {"spec": {"boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": self.name, "uid": self.uid}}}
        account = f"namespaces/{NAMESPACE}/serviceaccounts/{self.spec['serviceAccountName']}"
        reply = self._api.call("POST", f"{account}/token", request)
        ca = self._api.get("configmaps", "kube-root-ca.crt")["data"]["ca.crt"]
        files = reply and {"token": reply["status"]["token"], "ca.crt": ca, "namespace": NAMESPACE}
        return files and {name: text.encode() for name, text in files.items()}

    def _project(self, path, files, mode):
        """Write a volume as the kubelet does: each file is a link through `..data`, which changes in one step."""
        if files and files != self._projected.get(path):
            self._projected[path], version = files, path / f"..{time.time_ns()}"
            version.mkdir(parents=True)
            for name, content in files.items():
                (version / name).write_bytes(content)
                os.chown(version / name, 0, self._group)
                (version / name).chmod(mode | 0o440)
                if not (path / name).is_symlink():
                    (path / name).symlink_to(f"..data/{name}")
            (path / "..next").symlink_to(version.name)
            (path / "..next").rename(path / "..data")
        return path if path in self._projected else None

    def _report(self):
        if self._reported != (state := (self.starts > 0, self.is_ready)):
            self._reported = state
            ready = {"type": "Ready", "status": str(self.is_ready), "lastTransitionTime": _timestamp()}
            status = {"phase": "Running" if self.starts else "Pending", "conditions": [ready]}
            status |= {"podIP": self.host.address, "podIPs": [{"ip": self.host.address}]}
            patch = {"metadata": {"uid": self.uid}, "status": status}
            self._api.call("PATCH", f"namespaces/{NAMESPACE}/pods/{self.name}/status", patch)


class Kubelet:
    """Runs the pods of all hosts in one thread, because a container is killed when the thread that started it ends."""

    def __init__(self, api, network, directory, images, clients):
        """`images` are by name. The host `clients` gets the pods' names too."""
        self.api, self.network, self.directory, self.images = api, network, directory, images
        self.pods = {}
        self.too_little_memory = set()
        """Pairs of a pod and a memory limit with which its container does not start."""
        self.stale_names = set()
        """The pods that keep their present DNS records, as behind a cache."""
        self.other_namespace = []
        """The hosts that resolve only the names which include the namespace."""
        self.fewest_running = math.inf
        """The lowest number of running containers since the test last set this."""
        self.pool = ThreadPoolExecutor(8)
        self._clients, self._hosts, self._heartbeat_at = clients, [], 0.0
        self._is_stopping, self._runner = threading.Event(), ThreadPoolExecutor(1)

    def __enter__(self):
        self._running = self._runner.submit(self._run)
        return self

    def __exit__(self, *_):
        self._is_stopping.set()
        self._runner.shutdown()
        self.pool.shutdown()
        self._running.result()

    def check(self):
        """Raise the error that has ended the thread, if any."""
        if self._running.done():
            self._running.result()

    def add_host(self):
        name, room = f"host-{len(self._hosts)}", {"cpu": "4", "memory": "16Gi", "pods": "10"}
        metadata = {"name": name, "labels": {"kubernetes.io/hostname": name}}
        self.api.call("POST", "nodes", {"metadata": metadata, "status": {"capacity": room, "allocatable": room}})
        self._hosts.append(name)
        self._heartbeat_at = 0.0

    def exec(self, arguments, _variables):
        """Return the command line for `kubectl exec`."""
        name, separator, *words = [each for each in arguments[1:3] if each != "-i"] + arguments[3:]
        assert separator == "--"
        return self.pods[name].container.command(words)

    def _run(self):
        while not self._is_stopping.wait(_TURN_S):
            self._report_hosts()
            self._provision_volumes()
            self._run_pods()
            self._publish_names()
            self.fewest_running = min(self.fewest_running, sum(pod.is_running for pod in self.pods.values()))

    def _report_hosts(self):
        if time.monotonic() >= self._heartbeat_at:
            self._heartbeat_at = time.monotonic() + _HEARTBEAT_S
            ready = {"type": "Ready", "status": "True", "lastHeartbeatTime": _timestamp()}
            for name in [*self._hosts]:
                self.api.call("PATCH", f"nodes/{name}/status", {"status": {"conditions": [ready]}})

    def _provision_volumes(self):
        """Give each new claim a volume that any host can mount."""
        for claim in self.api.list("persistentvolumeclaims"):
            if "volumeName" not in claim["spec"]:
                name = f"volume-{claim['metadata']['uid']}"
                spec = {
                    "accessModes": claim["spec"]["accessModes"],
                    "capacity": claim["spec"]["resources"]["requests"],
                    "claimRef": {key: claim["metadata"][key] for key in ("namespace", "name", "uid")},
                    "hostPath": {"path": str(self.directory / name)},
                }
                self.api.call("POST", "persistentvolumes", {"metadata": {"name": name}, "spec": spec})

    def _run_pods(self):
        for listed in self.api.list("pods"):
            metadata, name = listed["metadata"], listed["metadata"]["name"]
            if "nodeName" not in listed["spec"]:
                continue
            if name not in self.pods:
                self.pods = self.pods | {name: Pod(self, listed)}
            pod = self.pods[name]
            assert pod.uid == metadata["uid"], "a forced deletion has no stand-in"
            if not pod.advance(metadata):
                self.pods = {other: each for other, each in self.pods.items() if other != name}
                self.network.remove_host(pod.host)
                shutil.rmtree(pod.host.directory / "tmp", ignore_errors=True)
                options = {"gracePeriodSeconds": 0, "preconditions": {"uid": pod.uid}}
                self.api.call("DELETE", f"namespaces/{NAMESPACE}/pods/{name}", options)

    def _publish_names(self):
        records = []
        for each in self.api.list("endpointslices", "/apis/discovery.k8s.io/v1"):
            service = each["metadata"]["labels"]["kubernetes.io/service-name"]
            for endpoint in each["endpoints"] or ():
                if endpoint["conditions"]["ready"]:
                    name = f"{endpoint['hostname']}.{service}" if "hostname" in endpoint else service
                    records.append((name, endpoint["addresses"][0]))
        qualified = [(f"{name}.{NAMESPACE}.svc", address) for name, address in records]
        for host in [self._clients, *[pod.host for name, pod in self.pods.items() if name not in self.stale_names]]:
            publish_names(host, sorted(records + qualified))
        for host in self.other_namespace:
            publish_names(host, sorted(qualified))
