"""What OpenShift demands of the chart, and the deletion of its namespace, after which no other scenario can run."""

import subprocess

from control_plane import NAMESPACE, wait_until
from release import CHART, HERE, Release


class Platforms(Release):
    def openshift_assigns_the_ids(self) -> None:
        command = ["helm", "template", self.name, str(CHART), f"--values={HERE / 'all-options.yaml'}"]
        usual = subprocess.check_output(command, text=True)
        assert '"runAsUser":999' in usual
        openshift = [*command, "--api-versions=security.openshift.io/v1", "--set=podSecurityContext.fsGroup=1001"]
        rendered = subprocess.check_output(openshift, text=True)
        assert ":999" not in rendered and '"fsGroup":1001' in rendered and '"runAsNonRoot":true' in rendered

    def no_pod_waits_for_others_in_a_deleted_namespace(self) -> None:
        self.install("config.shutdown-delay=0")
        self.settled(3)
        pods = self.pods()
        self.plane.call("DELETE", f"/api/v1/namespaces/{NAMESPACE}")
        # The namespace controller deletes the pods first, and the StatefulSet once they are gone.
        self.plane.call("DELETE", f"pods/{pods[0].name}")
        wait_until("the first pod is gone", lambda: pods[0].is_gone)
        self.plane.call("DELETE", "pods")
        wait_until("all pods are gone", lambda: all(pod.is_gone for pod in pods))
        assert {pod.ended for pod in pods} == {(0, 0)}

    steps = (openshift_assigns_the_ids, no_pod_waits_for_others_in_a_deleted_namespace)
