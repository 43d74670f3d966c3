"""Clients that log in all the time, and count what fails."""

import random
import threading
import time

from control_plane import wait_until
from kubelet import Pod
from release import Release, Secrets

LOGINS = ("password", "user", "operator", "sentinel", "token")
WRITES = 5


def attempt(secrets: Secrets, login: str, pod: Pod, key: str = "probe") -> list[str]:
    """The replies of one connection that logs in and works. Failures begin with a minus."""
    try:
        if login == "token":
            status = pod.get("/metrics", {"authorization": f"Bearer {secrets.token}"})
            return ["+OK" if status == 200 else f"-HTTP {status}"]
        if login == "sentinel":
            return secrets.send(pod, ["AUTH", secrets.sentinel_password], ["PING"], port=26379)
        user = secrets.user if login == "user" else login
        words = [secrets.password] if login == "password" else [user, secrets.user_password]
        return secrets.send(pod, ["AUTH", *words], *(["INCR", f"{key}:{n}"] for n in range(WRITES)))
    except OSError as error:
        return [f"-{error!r}"]


def accepted(secrets: Secrets, pods: list[Pod]) -> set[bool]:
    """Whether the logins work: both answers if only some do."""
    return {attempt(secrets, login, pod)[0] == "+OK" for pod in pods for login in LOGINS}


class Load:
    """One client for each login. It connects to a ready pod, as through the Service, and repeats nothing."""

    def __init__(self, release: Release, secrets: Secrets, logins: tuple[str, ...] = LOGINS) -> None:
        self.release, self.secrets, self.is_running = release, secrets, True
        self.replies: list[str] = []
        self.threads = [threading.Thread(target=self.work, args=(login,), daemon=True) for login in logins]
        for thread in self.threads:
            thread.start()
        self.progress()

    def work(self, login: str) -> None:
        while self.is_running:
            pod = random.choice([pod for pod in self.release.pods() if pod.is_ready])
            replies = attempt(self.secrets, login, pod, self.secrets.user)
            self.replies.extend([f"{reply} ({login} at {pod.name})" for reply in replies])
            time.sleep(0.05)

    def progress(self, count: int = 300) -> None:
        goal = len(self.replies) + count
        wait_until("the clients make progress", lambda: len(self.replies) >= goal)

    def finish(self) -> None:
        self.is_running = False
        for thread in self.threads:
            thread.join()
        failed = [reply for reply in self.replies if reply.startswith("-")]
        print(f"clients of {self.secrets.user}: {len(failed)} of {len(self.replies)} commands failed")
        assert not failed, sorted(set(failed))
        reads = (["GETDEL", f"{self.secrets.user}:{n}"] for n in range(WRITES))
        counters = self.release.ask(self.release.pod(0), *reads)
        assert sum(map(int, counters)) == sum(reply.startswith(":") for reply in self.replies)
