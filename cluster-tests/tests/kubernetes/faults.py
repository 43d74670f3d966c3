"""A lost volume, an unreachable API server and an unready pod."""

import shutil

from control_plane import NAMESPACE, wait_until
from load import Load
from release import Release


class Faults(Release):
    def set_api(self, is_reachable: bool) -> None:
        self.kubelet.has_api = is_reachable
        self.kubelet.publish_names()

    def hold(self, number: int) -> None:
        """Kills a container, and keeps it from starting."""
        self.kubelet.held.add(self.pod(number).name)
        self.pod(number).process.kill()
        wait_until("the pod is not ready", lambda: not self.pod(number).is_ready)

    def a_lost_first_volume_founds_no_cluster(self) -> None:
        self.install("replicaCount=1", "config.shutdown-delay=2")
        self.settled(1)
        self.scale(3)
        self.settled(3)
        # A new replica survives a crash only after its first checkpoint, and the first pod's copy will be lost.
        wait_until("all pods have a checkpoint", lambda: self.ask(self.pod(0), ["SAVE"]) == ["+OK"])
        self.write_keys()
        self.set_api(False)
        for number in range(3):
            self.hold(number)
        first = self.pod(0)
        shutil.rmtree(self.plane.home / f"data-{first.name}")
        self.kubelet.may_fail.add(first.name)
        self.kubelet.held.remove(first.name)
        wait_until("it refuses to start", lambda: "founds no cluster" in first.log.read_text())
        self.kubelet.held.clear()
        self.settled(3)
        self.has_all_keys()
        self.set_api(True)

    def an_update_waits_for_an_unready_pod(self) -> None:
        old, last = self.pods(), self.pod(2)
        self.hold(0)
        load = Load(self, self.secrets)
        restart = {"spec": {"template": {"metadata": {"annotations": {"restarted": "yes"}}}}}
        self.plane.call("PATCH", f"/apis/apps/v1/namespaces/{NAMESPACE}/statefulsets/{self.name}", restart)
        wait_until("Kubernetes deletes the last pod regardless", lambda: last.is_deleted)
        load.progress(4000)
        assert last.get("/readyz") == 200
        self.kubelet.held.clear()
        self.replaced(old)
        load.finish()

    steps = (a_lost_first_volume_founds_no_cluster, an_update_waits_for_an_unready_pod)
