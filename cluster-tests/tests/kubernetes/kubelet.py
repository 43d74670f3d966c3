"""Stands in for the scheduler, the kubelet and the cluster's DNS.

A pod gets a network namespace with a new address, and a root directory with its volumes. Its command and its hook run
as the pod's user. /usr is this machine's, or that of the unpacked image in LARDER_IMAGE_ROOT. The image tag
`earlier` stands for the program in LARDER_EARLIER.
"""

import base64
import http.client
import os
import re
import shlex
import subprocess
import tempfile
import threading
import time
from pathlib import Path
from typing import Any

from control_plane import GATEWAY, NAMESPACE, ControlPlane, run

POLL_SECONDS = 0.2
REFRESH_SECONDS = 1


def project(files: dict[str, str], directory: Path) -> None:
    """Replaces all files at once through a link, as the kubelet does."""
    version = Path(tempfile.mkdtemp(dir=directory, prefix=".."))
    version.chmod(0o755)
    for file, text in files.items():
        (version / file).write_text(text)
    (directory / "..next").symlink_to(version.name)
    (directory / "..next").replace(directory / "..data")
    for file in files:
        if not (directory / file).is_symlink():
            (directory / file).symlink_to(f"..data/{file}")


class Kubelet:
    def __init__(self, plane: ControlPlane, program: str) -> None:
        self.plane = plane
        self.program = program
        self.pods: dict[str, Pod] = {}
        self.started: list[Pod] = []
        # The names of pods whose containers do not start, and of those whose containers may fail.
        self.held: set[str] = set()
        self.may_fail: set[str] = set()
        self.has_api = True
        self.publishing = threading.Lock()
        self.etc = plane.home / "etc"
        for name in ("larder", "larder-tls", "larder-target-tls", "larder-secrets"):
            (self.etc / name).mkdir(parents=True)
        threading.Thread(target=self.watch, daemon=True).start()

    def watch(self) -> None:
        while True:
            for record in self.plane.call("GET", "pods")["items"]:
                metadata = record["metadata"]
                pod = next((pod for pod in self.started if pod.uid == metadata["uid"]), None)
                if not pod and "deletionTimestamp" in metadata:
                    continue
                if not pod:
                    pod = self.pods[metadata["name"]] = Pod(self, record, len(self.started) + 2)
                    self.started.append(pod)
                    self.publish_names()
                    threading.Thread(target=pod.live, daemon=True).start()
                pod.is_deleted = "deletionTimestamp" in metadata
            time.sleep(POLL_SECONDS)

    def publish_names(self) -> None:
        with self.publishing:
            pods = list(self.pods.values())
            lines = ["127.0.0.1 localhost", f"{GATEWAY if self.has_api else '127.0.0.1'} kubernetes.default.svc"]
            lines += [f"{pod.address} {pod.host}" for pod in pods]
            lines += [f"{pod.address} {pod.owner}.{NAMESPACE}.svc" for pod in pods if pod.is_ready]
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
        self.is_job = self.spec["restartPolicy"] == "Never"
        self.owner, suffix = self.name.rsplit("-", 1)
        self.host = f"{self.name}.{self.spec.get('subdomain', 'jobs')}.{NAMESPACE}.svc"
        self.machine = f"machine-{0 if self.is_job else suffix}"
        self.log = self.plane.home / f"{self.name}.log"
        # The files of its Secrets and ConfigMaps by volume, and whether changes of them are held back.
        self.mounted: dict[str, dict[str, str]] = {}
        self.is_stale = False
        self.home = self.plane.home / self.space
        self.is_ready = self.is_deleted = self.is_gone = False
        self.starts = 0
        # The exit codes of the hook and of the container, once the pod was deleted.
        self.ended: tuple[int, int] | None = None

    def live(self) -> None:
        path = f"pods/{self.name}"
        self.plane.call("POST", f"{path}/binding", {"metadata": {"name": self.name}, "target": {"name": self.machine}})
        self.connect()
        while self.name in self.kubelet.held:
            time.sleep(POLL_SECONDS)
        self.start()
        if self.is_job:
            phase = "Failed" if self.process.wait() else "Succeeded"
            self.plane.call("PATCH", f"{path}/status", {"status": {"phase": phase}})
            self.is_gone = True
            return
        refreshed = answered = time.monotonic()
        probe = self.container["readinessProbe"]
        while not self.is_deleted:
            if (code := self.process.poll()) is not None:
                assert code < 0 or self.name in self.kubelet.may_fail, f"{self.name} has exited with {code}"
                self.report(False)
                if self.name not in self.kubelet.held:
                    self.start()
            if time.monotonic() > refreshed + REFRESH_SECONDS:
                refreshed = time.monotonic()
                for name in self.mounted:
                    self.volume(name)
            if self.get(probe["httpGet"]["path"]) == 200:
                answered = time.monotonic()
                self.report(True)
            elif time.monotonic() > answered + probe["periodSeconds"] * (probe["failureThreshold"] - 1):
                self.report(False)
            time.sleep(POLL_SECONDS)
        self.is_ready = False
        self.kubelet.publish_names()
        hook = self.execute(*self.container["lifecycle"]["preStop"]["exec"]["command"])
        print(f"preStop of {self.name}: {hook.returncode} {hook.stdout}{hook.stderr}".strip())
        self.process.terminate()
        self.ended = hook.returncode, self.process.wait()
        self.plane.call("DELETE", path, {"gracePeriodSeconds": 0})
        self.is_gone = True

    def report(self, is_ready: bool) -> None:
        if is_ready != self.is_ready:
            self.is_ready = is_ready
            self.kubelet.publish_names()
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
            case {"projected": {"sources": [{"secret": _}, *_] as sources}}:
                for secret in (source["secret"] for source in sources):
                    data = self.secret(secret["name"])
                    files |= {item["path"]: data[item["key"]] for item in secret["items"]}
            case {"projected": _} if name in self.mounted:
                return directory
            case {"projected": _}:
                account = f"serviceaccounts/{self.spec['serviceAccountName']}/token"
                token = self.plane.call("POST", account, {"spec": {}})["status"]["token"]
                files = {"token": token, "ca.crt": self.plane.ca.read_text()}
        directory.mkdir(parents=True, exist_ok=True)
        if not files:
            os.chown(directory, self.user, self.user)
        elif files != self.mounted.get(name) and not self.is_stale:
            project(files, directory)
            self.mounted[name] = files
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
        program = os.environ["LARDER_EARLIER"] if self.container["image"].endswith(":earlier") else self.kubelet.program
        steps = [["mount", "--bind", program, f"{root}/opt/larder"]]
        for place, source in mounts.items():
            steps += [["mkdir", "-p", f"{root}{place}"], ["mount", "--rbind", str(source), f"{root}{place}"]]
        steps.append(["exec", "chroot", f"--userspec={self.user}:{self.user}", str(root), *self.container["command"]])
        script = " && ".join(map(shlex.join, steps))
        with self.log.open("a") as log:
            words = ["ip", "netns", "exec", self.space, "sh", "-c", script]
            self.process = subprocess.Popen(words, env=self.environment, stdout=log, stderr=log)
        self.starts += 1

    def execute(self, *command: str) -> subprocess.CompletedProcess[str]:
        enter = ["nsenter", f"--target={self.process.pid}", "--net", "--mount", "--root", "--wd"]
        words = [*enter, f"--setuid={self.user}", f"--setgid={self.user}", *command]
        return subprocess.run(words, env=self.environment, capture_output=True, text=True, check=False)
