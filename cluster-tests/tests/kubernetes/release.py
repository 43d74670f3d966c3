"""A release of the chart, with its secrets and clients."""

import json
import socket
import ssl
from pathlib import Path

from control_plane import NAMESPACE, ControlPlane, run, wait_until
from kubelet import Kubelet, Pod

HERE = Path(__file__).parent
CHART = HERE / "../../../docker/chart"
KEYS = 200


class Secrets:
    """One generation of all secrets, with its own CA."""

    def __init__(self, plane: ControlPlane, release: str, generation: str) -> None:
        self.plane, self.release, self.user = plane, release, f"user-{generation}"
        self.password = f"a \"pass\\word' $HOME é {generation}"
        self.token, self.sentinel_password = f"for-prometheus-{generation}", f"for-sentinels-{generation}"
        self.cluster_secret, self.user_password = generation * 16, f"for-users-{generation}"
        name = f"{release}-{generation}"
        plane.new_key(f"{name}-ca", "-addext", "keyUsage=keyCertSign")
        plane.sign(name, f"DNS:{release}.{NAMESPACE}.svc,DNS:*.{release}-nodes.{NAMESPACE}.svc", f"{name}-ca")
        self.ca, self.certificate, self.key = (plane.home / f"{name}{end}" for end in ("-ca.crt", ".crt", ".key"))
        self.tls = ssl.create_default_context(cafile=self.ca)
        self.tls.load_cert_chain(self.certificate, self.key)

    def apply(self) -> None:
        users = (f"user {name} on >{self.user_password} ~* &* +@all\n" for name in (self.user, "operator"))
        files = {"tls.crt": self.certificate, "tls.key": self.key, "ca.crt": self.ca}
        for name, data in {
            "mine": {
                "cluster-secret": self.cluster_secret, "password": self.password, "http-token": self.token,
                "sentinel-password": self.sentinel_password, "users.acl": "".join(users),
            },
            "operator": {"username": "operator", "password": self.user_password},
            f"{self.release}-tls": {key: file.read_text() for key, file in files.items()},
        }.items():
            secret = {"metadata": {"name": name}, "stringData": data}
            if self.plane.request("PUT", f"secrets/{name}", secret)[0] != 200:
                self.plane.call("POST", "secrets", secret)

    def send(self, pod: Pod, *commands: list[str], port: int = 6379) -> list[str]:
        """The replies to the commands, over a new TLS connection. Of an array, only the last element counts."""
        plain = socket.create_connection((pod.address, port), timeout=60)
        with self.tls.wrap_socket(plain, server_hostname=pod.host) as stream, stream.makefile("rb") as replies:
            for command in commands:
                words = "".join(f"${len(word.encode())}\r\n{word}\r\n" for word in command)
                stream.sendall(f"*{len(command)}\r\n{words}".encode())

            def reply() -> str:
                line = replies.readline().decode().strip()
                if not line:
                    raise ConnectionResetError
                if line.startswith("*"):
                    return ["", *(reply() for _ in range(int(line[1:])))][-1]
                return replies.readline().decode().strip() if line.startswith("$") and line != "$-1" else line

            return [reply() for _ in commands]


class Release:
    """The base of the scenarios, whose `steps` run in order."""

    def __init__(self, kubelet: Kubelet, name: str) -> None:
        self.kubelet, self.plane, self.name = kubelet, kubelet.plane, name
        self.secrets = Secrets(self.plane, name, "old")
        self.secrets.apply()

    def helm(self, *words: str | Path) -> None:
        run("helm", f"--kubeconfig={self.plane.config}", *words)

    def install(self, *values: str) -> None:
        self.helm("install", self.name, CHART, "--values", HERE / "all-options.yaml", *(f"--set={v}" for v in values))

    def upgrade(self, *values: str) -> None:
        self.helm("upgrade", self.name, CHART, "--reuse-values", *(f"--set={value}" for value in values))

    def scale(self, count: int) -> None:
        """As `kubectl scale` does."""
        path = f"/apis/apps/v1/namespaces/{NAMESPACE}/statefulsets/{self.name}/scale"
        self.plane.call("PATCH", path, {"spec": {"replicas": count}})

    def stop(self) -> None:
        self.scale(0)
        wait_until("all pods are gone", lambda: not self.pods())

    def ask(self, pod: Pod, *commands: list[str]) -> list[str]:
        login, *replies = self.secrets.send(pod, ["AUTH", self.secrets.password], *commands)
        assert login == "+OK", login
        return replies

    def pod(self, number: int) -> Pod:
        return self.kubelet.pods[f"{self.name}-{number}"]

    def pods(self, name: str = "") -> list[Pod]:
        return [pod for pod in self.kubelet.started if not pod.is_gone and pod.owner == (name or self.name)]

    def replaced(self, old: list[Pod]) -> dict[str, dict[str, str]]:
        """Waits for the end of a rollout."""
        wait_until("all pods are replaced", lambda: all(pod.is_gone for pod in old))
        assert {pod.ended for pod in old} == {(0, 0)}
        return self.settled(len(old))

    def settled(self, count: int, name: str = "") -> dict[str, dict[str, str]]:
        """Waits until the cluster is healthy and has this many nodes. Returns them by id."""

        def nodes() -> dict[str, dict[str, str]] | None:
            pods = self.pods(name)
            if len(pods) != count or not all(pod.is_ready for pod in pods):
                return None
            status = pods[0].execute("larder", "status", "--json")
            members = json.loads(status.stdout)["nodes"] if status.returncode == 0 else []
            return {node["id"]: node for node in members} if len(members) == count else None

        return wait_until(f"{name or self.name} has {count} healthy nodes", nodes)

    def has_all_keys(self) -> None:
        for pod in self.pods():
            assert self.ask(pod, *(["GET", f"key{n}"] for n in range(KEYS))) == [str(n) for n in range(KEYS)]

    def write_keys(self) -> None:
        assert set(self.ask(self.pod(0), *(["SET", f"key{n}", str(n)] for n in range(KEYS)))) == {"+OK"}

    def protected(self) -> str:
        return self.ask(self.pod(0), ["CONFIG", "GET", "maxmemory-protect"])[0]
