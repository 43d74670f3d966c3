"""A real Kubernetes control plane: etcd, the API server and the controllers of StatefulSets and Jobs."""

import http.client
import json
import ssl
import subprocess
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

NAMESPACE = "cache"
# The control plane's address on the bridge of the pods.
GATEWAY = "10.0.0.1"
LIMIT_SECONDS = 180
TOKEN = "of-the-test"
T = TypeVar("T")


def run(*words: str | Path) -> str:
    done = subprocess.run(words, capture_output=True, text=True, timeout=LIMIT_SECONDS, check=False)
    assert done.returncode == 0, f"{words}: {done.stdout}{done.stderr}"
    return done.stdout


def wait_until(what: str, condition: Callable[[], T], seconds: int = LIMIT_SECONDS) -> T:
    deadline = time.monotonic() + seconds
    while not (value := condition()):
        assert time.monotonic() < deadline, f"{what}: not within {seconds} s"
        time.sleep(0.1)
    return value


class ControlPlane:
    def __init__(self, home: Path) -> None:
        self.home = home
        self.ca = home / "ca.crt"
        self.new_key("ca", "-addext", "keyUsage=keyCertSign")
        self.sign("api", "DNS:kubernetes.default.svc,IP:127.0.0.1")
        self.tls = ssl.create_default_context(cafile=self.ca)
        (home / "tokens").write_text(f"{TOKEN},admin,admin,system:masters\n")
        cluster = {"server": "https://127.0.0.1", "certificate-authority": str(self.ca)}
        self.config = home / "kubeconfig"
        self.config.touch(mode=0o600)
        self.config.write_text(json.dumps({
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": TOKEN}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test", "namespace": NAMESPACE}}],
            "current-context": "test",
        }))
        self.start("etcd", f"--data-dir={home}/etcd", "--unsafe-no-fsync")
        key = home / "accounts.key"
        run("openssl", "genrsa", "-out", key)
        self.start(
            "kube-apiserver", "--etcd-servers=http://127.0.0.1:2379", "--secure-port=443",
            f"--advertise-address={GATEWAY}", "--service-cluster-ip-range=10.96.0.0/24",
            f"--tls-cert-file={home}/api.crt", f"--tls-private-key-file={home}/api.key",
            f"--token-auth-file={home}/tokens", "--authorization-mode=RBAC",
            "--service-account-issuer=https://kubernetes.default.svc",
            f"--service-account-key-file={key}", f"--service-account-signing-key-file={key}",
        )
        wait_until("the API server is ready", self.is_ready)
        self.start(
            "kube-controller-manager", f"--kubeconfig={self.config}", "--controllers=statefulset,job",
            "--leader-elect=false", "--secure-port=0",
        )

    def start(self, *words: str) -> None:
        with (self.home / f"{words[0]}.log").open("w") as log:
            process = subprocess.Popen(words, stdout=log, stderr=log)

        def watch() -> None:
            raise AssertionError(f"{words[0]} has exited with {process.wait()}")

        threading.Thread(target=watch, daemon=True).start()

    def new_key(self, name: str, *options: str | Path) -> None:
        run(
            "openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes",
            "-subj", f"/CN={name}", "-keyout", self.home / f"{name}.key", "-out", self.home / f"{name}.crt", *options,
        )

    def sign(self, name: str, hosts: str, ca: str = "ca") -> None:
        self.new_key(
            name, "-CA", self.home / f"{ca}.crt", "-CAkey", self.home / f"{ca}.key",
            "-addext", f"subjectAltName={hosts}", "-addext", "basicConstraints=CA:FALSE",
        )

    def request(self, method: str, path: str, body: object = None) -> tuple[int, str]:
        """A path without a leading slash is that of a core object in the namespace."""
        path = path if path.startswith("/") else f"/api/v1/namespaces/{NAMESPACE}/{path}"
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        connection = http.client.HTTPSConnection("127.0.0.1", context=self.tls, timeout=LIMIT_SECONDS)
        headers = {"authorization": f"Bearer {TOKEN}", "content-type": kind}
        connection.request(method, path, None if body is None else json.dumps(body), headers)
        with connection.getresponse() as response:
            return response.status, response.read().decode()

    def call(self, method: str, path: str, body: object = None) -> dict[str, Any]:
        status, text = self.request(method, path, body)
        assert status < 300, f"{method} {path}: {text}"
        return json.loads(text)

    def is_ready(self) -> bool:
        try:
            return self.request("GET", "/readyz")[0] == 200
        except OSError:
            return False

    def define(self, group: str, kind: str) -> None:
        """Adds a custom resource whose fields are not checked."""
        plural = f"{kind.lower()}s"
        schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
        self.call("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", {
            "metadata": {"name": f"{plural}.{group}"},
            "spec": {
                "group": group, "scope": "Namespaced", "names": {"kind": kind, "plural": plural},
                "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
            },
        })
        wait_until(f"{kind} is served", lambda: self.request("GET", f"/apis/{group}/v1/{plural}")[0] == 200)
