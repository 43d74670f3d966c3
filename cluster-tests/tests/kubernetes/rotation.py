"""One change of the Secrets and one rollout replace every secret, under load."""

from control_plane import wait_until
from load import Load, accepted
from release import Release, Secrets


class Rotation(Release):
    values: tuple[str, ...] = ()

    def no_command_fails(self) -> None:
        self.install("tls.authClients=yes", "config.shutdown-delay=2", "config.credentials-grace=20", *self.values)
        self.settled(3)
        self.write_keys()
        self.old, new = self.secrets, Secrets(self.plane, self.name, "new")
        # A node presents one certificate, so its clients must trust both CAs.
        self.old.tls.load_verify_locations(new.ca)
        new.tls.load_verify_locations(self.old.ca)
        before, pods = Load(self, self.old), [self.pod(number) for number in range(3)]
        for pod in pods:
            pod.is_stale = True
        new.apply()
        self.upgrade("podAnnotations.secrets=new")
        # The first new pod has the Secrets before the others, which get them one by one.
        for pod in pods[:2]:
            wait_until(f"the new pod waits for {pod.name}", lambda pod=pod: f"CA as {pod.host}" in self.reason(2))
            before.progress()
            pod.is_stale = False
        wait_until("the new values are valid", lambda: accepted(new, [p for p in self.pods() if p.is_ready]) == {True})
        after, self.secrets = Load(self, new), new
        wait_until("the last pod is ready", lambda: self.pod(0) is not pods[0] and self.pod(0).is_ready)
        before.progress()
        before.finish()
        self.replaced(pods)
        login = ["AUTH", self.old.password]
        wait_until("the old password ends", lambda: new.send(self.pod(0), login)[0].startswith("-WRONGPASS"))
        after.finish()
        assert [pod.starts for pod in self.pods()] == [1] * 3
        self.has_all_keys()

    def reason(self, number: int) -> str:
        return self.pod(0).execute("curl", "--silent", f"http://{self.pod(number).address}:8379/readyz").stdout

    def the_old_values_end(self) -> None:
        for pod in self.pods():
            assert self.ask(pod, ["CONFIG", "SET", "secrets-grace", "1"]) == ["+OK"]

        def refuses_the_certificate(pod) -> bool:
            try:
                return not self.old.send(pod, ["PING"])
            except OSError:
                return True

        wait_until("the old CA ends", lambda: all(map(refuses_the_certificate, self.pods())))
        self.old.tls = self.secrets.tls
        assert [accepted(secrets, self.pods()) for secrets in (self.old, self.secrets)] == [{False}, {True}]
        files = {"cert": "tls.crt", "key": "tls.key", "ca-cert": "ca.crt"}
        outdated = self.pod(0).execute(
            "env", f"LARDER_CLUSTER_SECRET={self.old.cluster_secret}", "timeout", "60", "larder", "serve",
            "--bind=0.0.0.0", "--port=6400", "--data-dir=/tmp/outdated", f"--join={self.pod(1).host}:16379",
            "--tls-cluster=yes", *(f"--tls-{flag}-file=/etc/larder-tls/{file}" for flag, file in files.items()),
        )
        assert outdated.returncode == 1 and "another cluster secret" in outdated.stderr, outdated

    steps = (no_command_fails, the_old_values_end)


class RotationWithoutVolumes(Rotation):
    values = ("persistence.enabled=false", "persistence.appendonly=false")


class LateKubelet(Rotation):
    """Takes six minutes, since it outlasts the wait of a starting node."""

    def the_rollout_waits_for_it(self) -> None:
        self.install("config.shutdown-delay=2")
        self.settled(3)
        load, pods = Load(self, self.secrets, ("password",)), [self.pod(number) for number in range(3)]
        pods[0].is_stale = True
        self.secrets.cluster_secret = "new" * 16
        self.secrets.apply()
        self.upgrade("podAnnotations.secrets=new")
        wait_until("the new pod waits", lambda: f"CA as {pods[0].host}" in self.reason(2))
        known = len(self.pod(2).log.read_text())
        wait_until("it links to the other pod", lambda: "link up" in self.pod(2).log.read_text()[known:], seconds=400)
        load.progress(3000)
        assert not self.pod(2).is_ready and not pods[1].is_deleted
        pods[0].is_stale = False
        self.replaced(pods)
        load.finish()

    steps = (the_rollout_waits_for_it,)
