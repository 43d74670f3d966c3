"""Installing, scaling, updating and stopping."""

import base64
import socket
from pathlib import Path

from control_plane import NAMESPACE, wait_until
from release import CHART, Release


class Lifecycle(Release):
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
        self.install()
        self.members = self.settled(3)
        assert sorted(node["zone"] for node in self.members.values()) == ["zone-0", "zone-1", "zone-2"]
        pod = self.pods()[0]
        self.write_keys()
        assert self.protected() == "@queues"
        rules = self.plane.call("GET", f"/apis/monitoring.coreos.com/v1/namespaces/{NAMESPACE}/prometheusrules")
        alerts = [rule for group in rules["items"][0]["spec"]["groups"] for rule in group["rules"]]
        assert len(alerts) == (CHART / "alerts.yml").read_text().count("- alert:")
        assert self.ask(pod, ["CONFIG", "REWRITE"])[0].startswith("-ERR")
        login = {"authorization": f"Bearer {self.secrets.token}"}
        assert [pod.get("/metrics"), pod.get("/metrics", login)] == [401, 200]
        arguments = Path(f"/proc/{pod.process.pid}/cmdline").read_text()
        assert arguments == "larder\0serve\0/run/larder/config/larder.toml\0", arguments

    def the_sentinel_port_names_a_pod(self) -> None:
        def names_a_pod() -> bool:
            plain = socket.create_connection((self.pods()[0].address, 26379), timeout=60)
            with self.secrets.tls.wrap_socket(plain, server_hostname=self.pods()[0].host) as stream:
                question = "SENTINEL GET-MASTER-ADDR-BY-NAME mymaster\r\n"
                stream.sendall(f"{question}AUTH {self.secrets.sentinel_password}\r\n{question}QUIT\r\n".encode())
                lines = stream.makefile().read().splitlines()
            assert lines[0].startswith("-NOAUTH") and lines[1] == "+OK", lines
            return any(pod.host in lines for pod in self.pods())

        wait_until("a master is named", names_a_pod)

    def a_killed_container_returns(self) -> None:
        pod = self.pod(0)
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
            assert self.pod(3).ended == (0, 0)
        assert self.pods() == first, "scaling has restarted a pod"
        self.has_all_keys()

    def an_update_does_not_drain(self) -> None:
        old, replies = self.pods(), []
        self.upgrade("config.maxclients=500", "config.maxmemory-protect=lock:*")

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
        assert self.protected() == "lock:*"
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

    steps = (
        one_node_keeps_its_generated_password,
        all_options_make_a_cluster,
        the_sentinel_port_names_a_pod,
        a_killed_container_returns,
        scaling_down_drains,
        an_update_does_not_drain,
        scale_zero_keeps_the_data,
    )
