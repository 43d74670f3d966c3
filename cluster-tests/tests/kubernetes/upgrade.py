"""An installation of the last release, whose chart comes from the repository's history."""

from control_plane import run, wait_until
from load import Load
from release import CHART, Release, Secrets

RELEASE_COMMIT = "4ae7481a"


class Upgrade(Release):
    def the_chart_and_then_the_image_are_upgraded(self) -> None:
        home, values = self.plane.home, "cluster-tests/tests/kubernetes/all-options.yaml"
        run("git", "-C", CHART / "../..", "archive", "-o", home / "earlier.tar", RELEASE_COMMIT, "docker/chart", values)
        run("tar", "-xf", home / "earlier.tar", "-C", home)
        own = "--set=image.tag=earlier,config.shutdown-delay=2"
        self.helm("install", self.name, home / "docker/chart", "--values", home / values, own)
        members = self.settled(3)
        self.write_keys()
        load = Load(self, self.secrets, ("password", "operator", "sentinel", "token"))
        # The annotation replaces the pods even if both charts give them the same template.
        for change in ("podAnnotations.chart=present", "image.tag=present,config.credentials-grace=0"):
            old = self.pods()
            self.upgrade(change)
            assert self.replaced(old).keys() == members.keys()
        assert self.pod(0).execute("larder", "upgrade", "--finish").returncode == 0
        load.progress()
        load.finish()
        self.has_all_keys()

    def a_rotation_follows_the_files_and_keeps_the_settings(self) -> None:
        old, pods, self.secrets = self.secrets, self.pods(), Secrets(self.plane, self.name, "new")
        self.secrets.apply()
        self.upgrade("podAnnotations.secrets=new")
        self.replaced(pods)
        wait_until("the old password ends", lambda: self.ask(self.pod(0), ["AUTH", old.password]) != ["+OK"])
        assert self.ask(self.pod(0), ["AUTH", "operator", self.secrets.user_password]) == ["+OK"]
        assert self.protected() == "@queues"

    steps = (the_chart_and_then_the_image_are_upgraded, a_rotation_follows_the_files_and_keeps_the_settings)
