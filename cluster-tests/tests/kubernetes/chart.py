"""chart.py PROGRAM DIRECTORY [SCENARIO...]: installs the Helm chart in a real control plane, and operates its cluster.

It must be the first process of new PID, network and mount namespaces, so that nothing outlives it.
"""

import os
import sys
import threading
import time
import traceback
from pathlib import Path

from backups import Backups
from control_plane import GATEWAY, NAMESPACE, ControlPlane, run
from faults import Faults
from kubelet import Kubelet
from lifecycle import Lifecycle
from mirror import Mirror
from platforms import Platforms
from rotation import LateKubelet, Rotation, RotationWithoutVolumes
from upgrade import Upgrade

SCENARIOS = {
    "lifecycle": Lifecycle,
    "rotation": Rotation,
    "no-volumes": RotationWithoutVolumes,
    "faults": Faults,
    "backups": Backups,
    "mirror": Mirror,
    "upgrade": Upgrade,
    "late-kubelet": LateKubelet,
    "platforms": Platforms,
}


def prepare(plane: ControlPlane) -> None:
    restricted = {"pod-security.kubernetes.io/enforce": "restricted"}
    plane.call("POST", "/api/v1/namespaces", {"metadata": {"name": NAMESPACE, "labels": restricted}})
    for number in range(4):
        labels = {"topology.kubernetes.io/zone": f"zone-{number % 3}"}
        plane.call("POST", "/api/v1/nodes", {"metadata": {"name": f"machine-{number}", "labels": labels}})
    plane.define("monitoring.coreos.com", "ServiceMonitor")
    plane.define("cert-manager.io", "Certificate")
    plane.define("monitoring.coreos.com", "PrometheusRule")


def main() -> None:
    assert os.getpid() == 1, __doc__
    program, home = sys.argv[1], Path(sys.argv[2])
    names = sys.argv[3:] or list(SCENARIOS)
    assert set(names) <= SCENARIOS.keys(), f"the scenarios are {', '.join(SCENARIOS)}"
    if not sys.argv[3:] and "LARDER_EARLIER" not in os.environ:
        print("upgrade is left out: LARDER_EARLIER does not name the program of the last release")
        names.remove("upgrade")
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
    # All pods would share one disk, and wait for its syncs.
    run("mount", "-t", "tmpfs", "-o", "mode=700", "none", home)
    run("ip", "link", "set", "lo", "up")
    run("ip", "link", "add", "pods", "address", "02:00:00:00:00:01", "up", "type", "bridge")
    run("ip", "addr", "add", f"{GATEWAY}/24", "dev", "pods")
    start = time.monotonic()
    kubelet = Kubelet(ControlPlane(home), program)
    prepare(kubelet.plane)
    for name in names:
        scenario = SCENARIOS[name](kubelet, f"larder-{name}")
        for step in scenario.steps:
            print(f"{time.monotonic() - start:3.0f} s: {name}: {step.__name__}", flush=True)
            step(scenario)
        scenario.stop()
        for log in home.glob("*larder*.log"):
            log.unlink()
    print(f"{time.monotonic() - start:3.0f} s: passed")


if __name__ == "__main__":
    main()
