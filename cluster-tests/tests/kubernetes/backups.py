"""The Jobs for backups and for a restore."""

from collections.abc import Callable

from control_plane import NAMESPACE, wait_until
from release import Release, Secrets

BATCH = f"/apis/batch/v1/namespaces/{NAMESPACE}"


class Backups(Release):
    def job(self, create: Callable[[], object], code: int = 0) -> str:
        """The output of the Job that `create` makes."""
        known = len(self.kubelet.started)
        create()
        [pod] = wait_until("the Job ends", lambda: [p for p in self.kubelet.started[known:] if p.is_job and p.is_gone])
        assert pod.process.returncode == code, pod.name
        assert not self.plane.call("GET", f"services/{self.name}")["spec"]["selector"].items() <= pod.labels.items()
        return pod.log.read_text()

    def back_up(self, code: int = 0) -> list[str]:
        """Runs the CronJob now, and returns the files that are kept."""
        spec = self.plane.call("GET", f"{BATCH}/cronjobs/{self.name}-backup")["spec"]["jobTemplate"]["spec"]
        job = {"metadata": {"generateName": "larder-job-"}, "spec": spec | {"backoffLimit": 0}}
        self.job(lambda: self.plane.call("POST", f"{BATCH}/jobs", job), code)
        return sorted(file.name for file in (self.plane.home / self.claim).glob("*.backup"))

    def the_newest_backups_are_kept(self) -> None:
        self.claim = f"{self.name}-backup"
        self.install("tls.authClients=yes")
        self.settled(3)
        [first] = self.back_up()
        self.write_keys()
        self.files = wait_until("the first one is deleted", lambda: first not in (files := self.back_up()) and files)
        assert len(self.files) == 2

    def another_release_restores_one_and_keeps_its_password(self) -> None:
        self.stop()
        self.name += "-copy"
        self.secrets = Secrets(self.plane, self.name, "new")
        self.secrets.apply()
        values = f"backup.existingClaim={self.claim},auth.usersSecret=,auth.operatorSecret="
        self.job(lambda: self.install(values, f"restore.file={self.files[-1]}"))
        self.settled(3)
        self.has_all_keys()
        assert self.ask(self.pod(0), ["AUTH", "user-old", "for-users-old"]) == ["+OK"]

    def a_restore_is_repeated_only_on_request(self) -> None:
        self.ask(self.pod(0), ["SET", "key0", "later"])
        assert "was restored" in self.job(lambda: self.upgrade("restore.mode=flush"))
        self.job(lambda: self.upgrade("restore.mode=empty", "restore.attempt=2"), code=1)
        assert self.back_up(code=1) == self.files
        assert self.ask(self.pod(0), ["GET", "key0"]) == ["later"]
        self.job(lambda: self.upgrade("restore.mode=flush", "restore.attempt=3"))
        self.has_all_keys()
        assert len(self.back_up()) == 3

    steps = (
        the_newest_backups_are_kept,
        another_release_restores_one_and_keeps_its_password,
        a_restore_is_repeated_only_on_request,
    )
