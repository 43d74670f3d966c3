"""The mirror's pod, between two releases with different CAs."""

import signal
import time

from control_plane import NAMESPACE, wait_until
from kubelet import Pod
from release import Release


class Mirror(Release):
    def start_mirror(self, *values: str) -> Pod:
        """Runs the Deployment's pod once: this control plane has no controller for Deployments."""
        self.upgrade(*values)
        path = f"/apis/apps/v1/namespaces/{NAMESPACE}/deployments/{self.name}-mirror"
        pod = self.plane.call("GET", path)["spec"]["template"]
        name = pod["metadata"]["name"] = f"{self.name}-mirror-{len(self.kubelet.started)}"
        pod["spec"]["restartPolicy"] = "Never"
        self.plane.call("POST", "pods", pod)
        return wait_until("the mirror starts", lambda: (new := self.kubelet.pods.get(name)) and new.starts and new)

    def copies(self, value: str) -> None:
        self.ask(self.pod(0), ["SET", "key-late", value])
        wait_until("the write arrives", lambda: self.standby.ask(self.standby.pod(0), ["GET", "key-late"]) == [value])

    def a_target_with_another_name_or_with_keys_is_refused(self) -> None:
        self.standby = Release(self.kubelet, "larder-standby")
        names = f"DNS:*.{self.name}-nodes.{NAMESPACE}.svc,DNS:{self.name}.{NAMESPACE}.svc"
        self.plane.sign(f"{self.name}-old", names, f"{self.name}-old-ca")
        self.secrets.apply()
        for release in (self, self.standby):
            release.install("replicaCount=1", "tls.authClients=no")
            release.settled(1)
        self.write_keys()
        self.standby.ask(self.standby.pod(0), ["SET", "key-extra", "1"])
        url = f"mirror.url=rediss://operator:@{self.standby.pod(0).address}:6379"
        pod = self.start_mirror(url, "mirror.tlsSecret=larder-standby-tls")
        assert pod.process.wait(60) != 0 and "certificate" in pod.log.read_text()
        pod = self.start_mirror("mirror.verifyHostnames=false")
        assert pod.process.wait(60) != 0 and "--replace" in pod.log.read_text()

    def it_is_replaced_on_request(self) -> None:
        deadline = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + 600))
        url = f"mirror.url=rediss://operator:@{self.standby.pod(0).host}:6379"
        self.mirror = self.start_mirror(url, "mirror.verifyHostnames=true", f"mirror.replaceUntil={deadline}")
        wait_until("status has the lag", lambda: ":6379: lag " in self.pod(0).execute("larder", "status").stdout)
        self.standby.has_all_keys()
        self.copies("first")

    def a_restart_resumes(self) -> None:
        self.mirror.process.terminate()
        self.mirror.process.wait(60)
        self.mirror.start()
        self.copies("second")

    def a_restart_after_the_finish_leaves_the_target_alone(self) -> None:
        self.mirror.execute("touch", "/run/larder/finished").check_returncode()
        self.mirror.process.send_signal(signal.SIGINT)
        assert self.mirror.process.wait(60) == 0
        self.mirror.start()
        wait_until("the container idles", lambda: "told to finish" in self.mirror.log.read_text())
        self.mirror.process.terminate()
        assert self.mirror.process.wait(60) == 143
        assert "mirror standby" not in self.pod(0).execute("larder", "status").stdout
        self.standby.stop()

    steps = (
        a_target_with_another_name_or_with_keys_is_refused,
        it_is_replaced_on_request,
        a_restart_resumes,
        a_restart_after_the_finish_leaves_the_target_alone,
    )
