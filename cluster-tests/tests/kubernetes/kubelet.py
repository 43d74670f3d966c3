"""Stands in for the scheduler, the kubelet and the cluster's DNS.

A pod gets a network namespace with a new address, and a root directory with its volumes. Its command and its hook run
as the pod's user. /usr is this machine's, or that of the unpacked image in LARDER_IMAGE_ROOT.
"""

import base64
import http.client
import os
import re
import shlex
import subprocess
import threading
import time
from pathlib import Path
from typing import Any

from control_plane import GATEWAY, NAMESPACE, ControlPlane, run

POLL_SECONDS = 0.2


class Kubelet:
    def __init__(self, plane: ControlPlane, program: str) -> None:
        self.plane = plane
        self.program = program
        self.pods: dict[str, Pod] = {}
        self.started: list[Pod] = []
        self.etc = plane.home / "etc"
        for name in ("larder", "larder-tls"):
            (self.etc / name).mkdir(parents=True)
        threading.Thread(target=self.watch, daemon=True).start()

    def watch(self) -> None:
        while True:
            for record in self.plane.call("GET", "pods")["items"]:
                metadata = record["metadata"]
                pod = next((pod for pod in self.started if pod.uid == metadata["uid"]), None)
                if not pod:
                    pod = self.pods[metadata["name"]] = Pod(self, record, len(self.started) + 2)
                    self.started.append(pod)
                    self.publish_names()
                    threading.Thread(target=pod.live, daemon=True).start()
                pod.is_deleted = "deletionTimestamp" in metadata
            time.sleep(POLL_SECONDS)

    def publish_names(self) -> None:
        lines = ["127.0.0.1 localhost", f"{GATEWAY} kubernetes.default.svc"]
        lines += [f"{pod.address} {pod.host}" for pod in self.pods.values()]
        (self.etc / "new").write_text("\n".join(lines) + "\n")
        (self.etc / "new").replace(self.etc / "hosts")


class Pod:
    def __init__(self, kubelet: Kubelet, record: dict[str, Any], number: int) -> None:
        self.kubelet, self.plane = kubelet, kubelet.plane
        self.name, self.uid, self.spec = record["metadata"]["name"], record["metadata"]["uid"], record["spec"]
        self.labels = record["metadata"]["labels"]
        [self.container] = self.spec["containers"]
        self.user = self.spec["securityContext"]["runAsUser"]
        self.space, self.address = f"pod{number}", f"10.0.0.{number}"
        self.host = f"{self.spec['hostname']}.{self.spec['subdomain']}.{NAMESPACE}.svc"
        self.machine = f"machine-{self.name.rsplit('-', 1)[1]}"
        self.home = self.plane.home / self.space
        self.is_ready = self.is_deleted = self.is_gone = False
        self.starts = 0
        # The exit codes of the hook and of the container, once the pod was deleted.
        self.ended: tuple[int, int] | None = None

    def live(self) -> None:
        path = f"pods/{self.name}"
        self.plane.call("POST", f"{path}/binding", {"metadata": {"name": self.name}, "target": {"name": self.machine}})
        self.connect()
        self.start()
        while not self.is_deleted:
            if self.process.poll() is not None:
                assert self.process.returncode < 0, f"{self.name} has exited with {self.process.returncode}"
                self.report(False)
                self.start()
            self.report(self.get(self.container["readinessProbe"]["httpGet"]["path"]) == 200)
            time.sleep(POLL_SECONDS)
        self.is_ready = False
        hook = self.execute(*self.container["lifecycle"]["preStop"]["exec"]["command"])
        print(f"preStop of {self.name}: {hook.returncode} {hook.stdout}{hook.stderr}".strip())
        self.process.terminate()
        self.ended = hook.returncode, self.process.wait()
        self.plane.call("DELETE", path, {"gracePeriodSeconds": 0})
        self.is_gone = True

    def report(self, is_ready: bool) -> None:
        if is_ready != self.is_ready:
            self.is_ready = is_ready
            status = {"phase": "Running", "conditions": [{"type": "Ready", "status": str(is_ready)}]}
            self.plane.call("PATCH", f"pods/{self.name}/status", {"status": status})

    def get(self, path: str, headers: dict[str, str] | None = None) -> int | None:
        port = next(port["containerPort"] for port in self.container["ports"] if port["name"] == "http")
        connection = http.client.HTTPConnection(self.address, port, timeout=10)
        try:
            connection.request("GET", path, headers=headers or {})
            return connection.getresponse().status
        except (OSError, http.client.HTTPException):
            return None
        finally:
            connection.close()

    def connect(self) -> None:
        run("ip", "netns", "add", self.space)
        run("ip", "link", "add", self.space, "type", "veth", "peer", "name", "eth0", "netns", self.space)
        run("ip", "link", "set", self.space, "master", "pods", "up")
        run("ip", "-n", self.space, "addr", "add", f"{self.address}/24", "dev", "eth0")
        for link in ("eth0", "lo"):
            run("ip", "-n", self.space, "link", "set", link, "up")

    def secret(self, name: str) -> dict[str, str]:
        data = self.plane.call("GET", f"secrets/{name}")["data"]
        return {key: base64.b64decode(value).decode() for key, value in data.items()}

    def variable(self, entry: dict[str, Any]) -> str:
        match entry.get("valueFrom"):
            case {"secretKeyRef": {"name": name, "key": key}}:
                return self.secret(name)[key]
            case {"fieldRef": {"fieldPath": field}}:
                if label := re.fullmatch(r"metadata.labels\['(.*)'\]", field):
                    return self.labels.get(label[1], "")
                fields = {"metadata.name": self.name, "metadata.namespace": NAMESPACE, "spec.nodeName": self.machine}
                return fields[field]
        return entry["value"]

    def volume(self, name: str) -> Path:
        directory, files = self.home / name, {}
        match next(volume for volume in self.spec["volumes"] if volume["name"] == name):
            case {"persistentVolumeClaim": {"claimName": claim}}:
                directory = self.plane.home / claim
            case {"configMap": {"name": source}}:
                files = self.plane.call("GET", f"configmaps/{source}")["data"]
            case {"secret": {"secretName": source}}:
                files = self.secret(source)
            case {"projected": _}:
                account = f"serviceaccounts/{self.spec['serviceAccountName']}/token"
                token = self.plane.call("POST", account, {"spec": {}})["status"]["token"]
                files = {"token": token, "ca.crt": self.plane.ca.read_text()}
        directory.mkdir(parents=True, exist_ok=True)
        for file, text in files.items():
            (directory / file).write_text(text)
        if not files:
            os.chown(directory, self.user, self.user)
        return directory

    def start(self) -> None:
        self.environment = {entry["name"]: self.variable(entry) for entry in self.container["env"]}
        self.environment["PATH"] = "/usr/local/bin:/usr/bin:/usr/sbin:/opt"
        root, image = self.home / "root", os.environ.get("LARDER_IMAGE_ROOT")
        mounts = {"/usr": f"{image or ''}/usr", "/dev": "/dev", "/proc": "/proc", "/etc": self.kubelet.etc}
        if not image:
            mounts["/usr/local"] = self.home / "empty"
        mounts |= {mount["mountPath"]: self.volume(mount["name"]) for mount in self.container["volumeMounts"]}
        if not self.starts:
            for directory in (root / "opt", self.home / "empty"):
                directory.mkdir(parents=True)
            (root / "opt/larder").touch()
            for name in ("bin", "lib", "lib64"):
                (root / name).symlink_to(f"usr/{name}")
        steps = [["mount", "--bind", self.kubelet.program, f"{root}/opt/larder"]]
        for place, source in mounts.items():
            steps += [["mkdir", "-p", f"{root}{place}"], ["mount", "--rbind", str(source), f"{root}{place}"]]
        steps.append(["exec", "chroot", f"--userspec={self.user}:{self.user}", str(root), *self.container["command"]])
        script = " && ".join(map(shlex.join, steps))
        with (self.plane.home / f"{self.name}.log").open("a") as log:
            words = ["ip", "netns", "exec", self.space, "sh", "-c", script]
            self.process = subprocess.Popen(words, env=self.environment, stdout=log, stderr=log)
        self.starts += 1

    def execute(self, *command: str) -> subprocess.CompletedProcess[str]:
        enter = ["nsenter", f"--target={self.process.pid}", "--net", "--mount", "--root", "--wd"]
        words = [*enter, f"--setuid={self.user}", f"--setgid={self.user}", *command]
        return subprocess.run(words, env=self.environment, capture_output=True, text=True, check=False)
