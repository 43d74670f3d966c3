"""chart.py PROGRAM DIRECTORY: installs the Helm chart in a real control plane, and operates its cluster.

It must be the first process of new PID, network and mount namespaces, so that nothing outlives it.
"""

import base64
import json
import os
import socket
import sys
import threading
import time
import traceback
from pathlib import Path

from control_plane import GATEWAY, NAMESPACE, ControlPlane, run, wait_until
from kubelet import Kubelet, Pod

HERE = Path(__file__).parent
CHART = HERE / "../../../docker/chart"
PASSWORD = "a \"pass\\word' $HOME é"
TOKEN = "for-prometheus"
SENTINEL_PASSWORD = "for-sentinels"
KEYS = 200


class Scenario:
    def __init__(self, program: str, home: Path) -> None:
        self.plane = plane = ControlPlane(home)
        self.kubelet = Kubelet(plane, program)
        restricted = {"pod-security.kubernetes.io/enforce": "restricted"}
        plane.call("POST", "/api/v1/namespaces", {"metadata": {"name": NAMESPACE, "labels": restricted}})
        for number in range(4):
            labels = {"topology.kubernetes.io/zone": f"zone-{number % 3}"}
            plane.call("POST", "/api/v1/nodes", {"metadata": {"name": f"machine-{number}", "labels": labels}})
        plane.define("monitoring.coreos.com", "ServiceMonitor")
        plane.define("cert-manager.io", "Certificate")
        plane.sign("nodes", f"DNS:*.larder-nodes.{NAMESPACE}.svc")
        files = {"tls.crt": "nodes.crt", "tls.key": "nodes.key", "ca.crt": "ca.crt"}
        self.secret("larder-tls", {key: (home / file).read_text() for key, file in files.items()})
        passwords = {"password": PASSWORD, "http-token": TOKEN, "sentinel-password": SENTINEL_PASSWORD}
        self.secret("mine", {"cluster-secret": "0123456789" * 4, **passwords})
        self.secret("operator", {"username": "default", "password": PASSWORD})

    def secret(self, name: str, data: dict[str, str]) -> None:
        self.plane.call("POST", "secrets", {"metadata": {"name": name}, "stringData": data})

    def helm(self, *words: str | Path) -> None:
        run("helm", f"--kubeconfig={self.plane.config}", *words)

    def upgrade(self, *values: str) -> None:
        self.helm("upgrade", "larder", CHART, "--reuse-values", *(f"--set={value}" for value in values))

    def ask(self, pod: Pod, *commands: list[str]) -> list[str]:
        """The replies to the commands, over TLS."""
        plain = socket.create_connection((pod.address, 6379), timeout=60)
        with self.plane.tls.wrap_socket(plain, server_hostname=pod.host) as stream, stream.makefile("rb") as replies:
            for command in [["AUTH", PASSWORD], *commands]:
                words = "".join(f"${len(word.encode())}\r\n{word}\r\n" for word in command)
                stream.sendall(f"*{len(command)}\r\n{words}".encode())
            lines = []
            for _ in range(len(commands) + 1):
                line = replies.readline()
                if not line:
                    raise ConnectionResetError
                line = replies.readline() if line.startswith(b"$") and line != b"$-1\r\n" else line
                lines.append(line.decode().strip())
            assert lines[0] == "+OK", lines[0]
            return lines[1:]

    def pods(self, name: str = "larder") -> list[Pod]:
        return [pod for pod in self.kubelet.started if not pod.is_gone and pod.name.rsplit("-", 1)[0] == name]

    def settled(self, count: int, name: str = "larder") -> dict[str, dict[str, str]]:
        """Waits until the cluster is healthy and has this many nodes. Returns them by id."""

        def nodes() -> dict[str, dict[str, str]] | None:
            pods = self.pods(name)
            if len(pods) != count or not all(pod.is_ready for pod in pods):
                return None
            status = pods[0].execute("larder", "status", "--json")
            members = json.loads(status.stdout)["nodes"] if status.returncode == 0 else []
            return {node["id"]: node for node in members} if len(members) == count else None

        return wait_until(f"{name} has {count} healthy nodes", nodes)

    def has_all_keys(self) -> None:
        for pod in self.pods():
            assert self.ask(pod, *(["GET", f"key{n}"] for n in range(KEYS))) == [str(n) for n in range(KEYS)]

    def one_node_keeps_its_generated_password(self) -> None:
        values = "--set=replicaCount=1,persistence.enabled=false,config.shutdown-delay=0"
        self.helm("install", "small", CHART, values)
        self.settled(1, "small-larder")
        before = self.plane.call("GET", "secrets/small-larder")["data"]
        assert len({base64.b64decode(value) for value in before.values()}) == 4
        self.helm("upgrade", "small", CHART, values, "--set=replicaCount=0")
        assert self.plane.call("GET", "secrets/small-larder")["data"] == before
        wait_until("the pod is gone", lambda: not self.pods("small-larder"))
        assert self.kubelet.pods["small-larder-0"].ended == (0, 0)

    def all_options_make_a_cluster(self) -> None:
        self.helm("install", "larder", CHART, "--values", HERE / "all-options.yaml")
        self.members = self.settled(3)
        assert sorted(node["zone"] for node in self.members.values()) == ["zone-0", "zone-1", "zone-2"]
        pod = self.pods()[0]
        assert set(self.ask(pod, *(["SET", f"key{n}", str(n)] for n in range(KEYS)))) == {"+OK"}
        assert self.ask(pod, ["CONFIG", "REWRITE"])[0].startswith("-ERR")
        assert [pod.get("/metrics"), pod.get("/metrics", {"authorization": f"Bearer {TOKEN}"})] == [401, 200]
        arguments = Path(f"/proc/{pod.process.pid}/cmdline").read_text()
        assert arguments == "larder\0serve\0/run/larder/config/larder.toml\0", arguments

    def the_sentinel_port_names_a_pod(self) -> None:
        def names_a_pod() -> bool:
            plain = socket.create_connection((self.pods()[0].address, 26379), timeout=60)
            with self.plane.tls.wrap_socket(plain, server_hostname=self.pods()[0].host) as stream:
                question = "SENTINEL GET-MASTER-ADDR-BY-NAME mymaster\r\n"
                stream.sendall(f"{question}AUTH {SENTINEL_PASSWORD}\r\n{question}QUIT\r\n".encode())
                lines = stream.makefile().read().splitlines()
            assert lines[0].startswith("-NOAUTH") and lines[1] == "+OK", lines
            return any(pod.host in lines for pod in self.pods())

        wait_until("a master is named", names_a_pod)

    def a_killed_container_returns(self) -> None:
        pod = self.kubelet.pods["larder-0"]
        pod.process.kill()
        wait_until("the container restarts", lambda: pod.starts == 2)
        assert self.settled(3).keys() == self.members.keys()
        self.has_all_keys()

    def scaling_down_drains(self) -> None:
        first = self.pods()
        # The second time, the pod finds the volume of a drained node.
        for _ in range(2):
            self.upgrade("replicaCount=4")
            self.settled(4)
            self.upgrade("replicaCount=3")
            assert self.settled(3).keys() == self.members.keys()
            assert self.kubelet.pods["larder-3"].ended == (0, 0)
        assert self.pods() == first, "scaling has restarted a pod"
        self.has_all_keys()

    def an_update_does_not_drain(self) -> None:
        old, replies = self.pods(), []
        self.upgrade("config.maxclients=500")

        def write_until_replaced() -> bool:
            for pod in self.pods():
                try:
                    replies.extend(self.ask(pod, ["INCR", "counter"]) if pod.is_ready else [])
                except OSError:
                    assert pod.is_deleted
            return all(pod.is_gone for pod in old)

        wait_until("all pods are replaced", write_until_replaced)
        assert self.settled(3).keys() == self.members.keys()
        assert [pod.ended for pod in old] == [(0, 0)] * 3
        assert replies and all(reply.startswith(":") for reply in replies), replies
        assert int(self.ask(self.pods()[0], ["GET", "counter"])[0]) >= len(replies)
        for pod in self.pods():
            assert "maxclients = 500" in pod.execute("cat", "/run/larder/config/larder.toml").stdout
        self.has_all_keys()

    def scale_zero_keeps_the_data(self) -> None:
        self.upgrade("replicaCount=0")
        wait_until("all pods are gone", lambda: not self.pods())
        self.upgrade("replicaCount=3")
        assert self.settled(3).keys() == self.members.keys()
        self.has_all_keys()


def main() -> None:
    assert os.getpid() == 1, __doc__
    program, home = sys.argv[1], Path(sys.argv[2])
    os.umask(0o022)
    os.environ["HOME"] = str(home)

    def fail(error: BaseException | None) -> None:
        for log in sorted(home.glob("*.log")):
            print(f"--- {log.name}", *log.read_text().splitlines()[-25:], sep="\n")
        traceback.print_exception(error, file=sys.stdout)
        sys.stdout.flush()
        os._exit(1)

    sys.excepthook = lambda _kind, error, _trace: fail(error)
    threading.excepthook = lambda failure: fail(failure.exc_value)
    run("mount", "-t", "tmpfs", "none", "/run")
    run("ip", "link", "set", "lo", "up")
    run("ip", "link", "add", "pods", "address", "02:00:00:00:00:01", "up", "type", "bridge")
    run("ip", "addr", "add", f"{GATEWAY}/24", "dev", "pods")
    start = time.monotonic()
    scenario = Scenario(program, home)
    for step in (
        scenario.one_node_keeps_its_generated_password,
        scenario.all_options_make_a_cluster,
        scenario.the_sentinel_port_names_a_pod,
        scenario.a_killed_container_returns,
        scenario.scaling_down_drains,
        scenario.an_update_does_not_drain,
        scenario.scale_zero_keeps_the_data,
    ):
        print(f"{time.monotonic() - start:3.0f} s: {step.__name__}", flush=True)
        step()


if __name__ == "__main__":
    main()
