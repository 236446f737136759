"""Kubernetes' own etcd, API server, scheduler and controller manager, on one host of the test's network."""

import json
import secrets
import ssl
import subprocess
import urllib.error
import urllib.request

from harness.downloads import check
from harness.waiting import eventually

from paxoskv.core.address import Address

PORT = 6443
NAMESPACE = "shop"


class ControlPlane:
    """The calling thread must be in the host's network namespace. The programs end with the host."""

    def __init__(self, programs, host):
        self.programs, self.address, directory = programs, host.address, host.directory
        self.kubeconfig, self._token = directory / "kubeconfig", secrets.token_hex()
        self._server, ca = f"https://{Address(host.address, PORT)}", directory / "certs/apiserver.crt"

        def start(program, *arguments):
            with (directory / f"{program}.log").open("w") as log:
                host.start(programs / program, *arguments, stdout=log, stderr=subprocess.STDOUT)

        check("openssl", "genrsa", "-out", directory / "key", "2048")
        (directory / "tokens").write_text(f"{self._token},admin,1,system:masters\n")
        start("etcd", "--unsafe-no-fsync", "--data-dir=etcd")
        start(
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            "--cert-dir=certs",
            f"--bind-address={host.address}",
            f"--advertise-address={host.address}",
            f"--service-cluster-ip-range={'fd00:201::/112' if ':' in host.address else '10.201.0.0/24'}",
            "--authorization-mode=RBAC",
            "--token-auth-file=tokens",
            "--service-account-key-file=key",
            "--service-account-signing-key-file=key",
            "--service-account-issuer=https://kubernetes.default.svc",
        )
        eventually(lambda: ca.exists() and ca.with_suffix(".key").exists())
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.load_verify_locations(ca)
        self._opener = urllib.request.build_opener(
            urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=tls)
        )
        eventually(self._is_ready, timeout_s=180)
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "test",
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin", "namespace": NAMESPACE}}],
            "clusters": [{"name": "test", "cluster": {"server": self._server, "certificate-authority": str(ca)}}],
            "users": [{"name": "admin", "user": {"token": self._token}}],
        }
        self.kubeconfig.write_text(json.dumps(config))
        common = f"--kubeconfig={self.kubeconfig}", "--leader-elect=false", "--secure-port=0"
        start("kube-scheduler", *common)
        start(
            "kube-controller-manager",
            *common,
            f"--root-ca-file={ca}",
            "--service-account-private-key-file=key",
            "--flex-volume-plugin-dir=plugins",  # The controller creates this directory.
        )
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        eventually(lambda: self.call("POST", "namespaces", {"metadata": {"name": NAMESPACE, "labels": labels}}))
        eventually(lambda: self.get("configmaps", "kube-root-ca.crt"), timeout_s=120)
        eventually(lambda: self.get("serviceaccounts", "default"), timeout_s=120)

    def _is_ready(self):
        try:
            return self._opener.open(self._request("GET", "/readyz"), timeout=10).close() is None
        except urllib.error.HTTPError as error:
            error.close()
        except OSError:
            pass
        return False

    def _request(self, method, path, body=None):
        kind = "application/strategic-merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": kind}
        return urllib.request.Request(self._server + path, body and json.dumps(body).encode(), headers, method=method)

    def call(self, method, path, body=None):
        """Call the API. A relative path is in the core group. Returns None if the object is missing or has changed."""
        request = self._request(method, path if path.startswith("/") else f"/api/v1/{path}", body)
        try:
            with self._opener.open(request, timeout=60) as response:
                return json.load(response)
        except urllib.error.HTTPError as error:
            with error:
                text = error.read().decode()
            if error.code in (404, 409):
                return None
            raise RuntimeError(f"{method} {path}: {text}") from None

    def get(self, kind, name):
        return self.call("GET", f"namespaces/{NAMESPACE}/{kind}/{name}")

    def list(self, kind, group="/api/v1"):
        return self.call("GET", f"{group}/namespaces/{NAMESPACE}/{kind}")["items"]
