"""Five queue libraries and a cache on one URL: main.py SCENARIO PORT NODES DIRECTORY NODE_PACKAGES.

Each library has a producer, which enqueues a batch of jobs and prints their names, and a worker. A finished job appends
its name to a file in DIRECTORY, so the count does not depend on the server.
"""

import contextlib
import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

SCENARIO, PORT, NODES, DIRECTORY, PACKAGES = sys.argv[1:]
NODES, DIRECTORY, HERE = int(NODES), Path(DIRECTORY), Path(__file__).resolve().parent
URL = f"redis://127.0.0.1:{PORT}/0"
LIMIT_SECONDS = 240
os.environ.update(REDIS_URL=URL, NODE_PACKAGES=PACKAGES, PYTHONPATH=str(HERE), PYTHONDONTWRITEBYTECODE="1")


def python(words):
    return [sys.executable, "-m", *words.split()]


PRODUCERS = {
    "rq": python("with_rq"),
    "celery": python("with_celery"),
    "dramatiq": python("with_dramatiq"),
    "bullmq": ["node", HERE / "with_bullmq.mjs"],
    "sidekiq": ["ruby", HERE / "with_sidekiq.rb"],
}
WORKERS = {
    "rq": python(f"rq.cli worker --url {URL} --with-scheduler --worker-class rq.SimpleWorker high default"),
    "celery": python("celery --app with_celery worker --concurrency 1"),
    "dramatiq": python("dramatiq with_dramatiq --processes 1 --threads 2"),
    "bullmq": ["node", HERE / "with_bullmq.mjs"],
    "sidekiq": ["sidekiq", "-r", HERE / "with_sidekiq.rb", "-c", "2", "-q", "high", "-q", "default"],
}
# What the manual lists as unprotected: Celery's results and control replies, Sidekiq's heartbeats and metrics.
LEFT_OUT = re.compile(r"celery-task-meta-.*|[-0-9a-f]+\.reply\.celery\..*|[^:]+:\d+:[0-9a-f]{12}(:work.*)?|[jh]\|.*")
CACHE_KEYS = [":1:page", "views/a", "store:17", "stat:visits", "it-IT:home", "celery-recipes", "schedule:7", "bulletin"]

# Without retries, so that each failed write fails the test.
client = redis.Redis(port=int(PORT), host="127.0.0.1", retry=Retry(NoBackoff(), 0), socket_timeout=60)
processes = []


class Cache:
    """Writes new keys with values that do not compress."""

    def __init__(self):
        self.capacity = client.info("memory")["maxmemory"] * max(1, NODES / 3)
        self.written = self.keys = 0

    def write(self, rounds=8):
        pipeline = client.pipeline(transaction=False)
        for size in [200, 1000, 4000, 16000, 32000] * rounds:
            pipeline.set(f"cache:{self.keys}", os.urandom(size), ex=3600)
            self.written += size
            self.keys += 1
        begun = time.monotonic()
        errors = [reply for reply in pipeline.execute(raise_on_error=False) if reply is not True]
        assert not errors, f"{errors[0]} after {time.monotonic() - begun:.3f} s\n{status()}"

    def fill(self, times):
        goal = self.written + times * self.capacity
        while self.written < goal:
            self.write()

    def write_until(self, condition):
        wait_until(lambda: self.write(rounds=2) or condition())


def status():
    return client.execute_command("LARDER STATUS").decode()


def wait_until(condition):
    while not condition():
        assert not any(process.poll() for process in processes), "a worker has failed"
        time.sleep(0.05)


def start(library, command, stdout=None):
    with open(DIRECTORY / f"{library}.log", "a") as log:
        process = subprocess.Popen(
            command, cwd=DIRECTORY, stdout=stdout or log, stderr=log, text=True, start_new_session=True
        )
    processes.append(process)
    return process


def enqueue(batch):
    """Returns the jobs as pairs of library and name."""
    producers = {library: start(library, [*command, batch], subprocess.PIPE) for library, command in PRODUCERS.items()}
    jobs = set()
    for library, producer in producers.items():
        names = producer.communicate()[0].split()
        assert producer.returncode == 0 and names, f"{library} cannot enqueue"
        processes.remove(producer)
        jobs |= {(library, name) for name in names}
    return jobs


def start_workers():
    for library, command in WORKERS.items():
        start(library, command)


def stop_workers():
    while processes:
        process = processes.pop()
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def finished():
    return {(path.stem, name) for path in DIRECTORY.glob("*.done") for name in path.read_text().split()}


def finish(jobs, wait):
    try:
        wait(lambda: jobs <= finished())
    finally:
        print(f"{len(jobs & finished())} of {len(jobs)} jobs ran; missing: {sorted(jobs - finished())[:20]}")


def kill_node(wait):
    request = DIRECTORY / "kill"
    request.touch()
    wait(lambda: not request.exists())


def protected():
    cache = Cache()
    jobs = enqueue("early")
    cache.fill(1.5)
    if NODES == 1:
        kill_node(wait_until)
        client.connection_pool.disconnect()
        cache.fill(1.5)
    jobs |= enqueue("late")
    start_workers()
    if NODES > 1:
        # Each worker stops after its first job, so that all of them have a backlog at the crash.
        cache.write_until(lambda: {library for library, _ in finished()} == set(WORKERS))
    (DIRECTORY / "proceed").touch()
    if NODES > 1:
        kill_node(cache.write_until)
        cache.fill(1.5)
    finish(jobs, cache.write_until)
    assert client.dbsize() < cache.keys, "the cache never overflowed"


def unprotected():
    early = enqueue("early")
    Cache().fill(3)
    client.config_set("maxmemory", 0, "notify-keyspace-events", "En")
    events = client.pubsub()
    events.subscribe("__keyevent@0__:new")
    assert events.get_message(timeout=60)["type"] == "subscribe"
    late = enqueue("late")
    (DIRECTORY / "proceed").touch()
    start_workers()
    finish(late, wait_until)
    stop_workers()
    assert not early & finished(), "jobs have survived without protection"
    client.set("end", "")
    messages = events.listen()
    check_presets(set(iter(lambda: next(messages)["data"].decode(), "end")))


def check_presets(written):
    def rules(key):
        client.set(key, "")
        return [rule.decode() for rule in client.execute_command("OBJECT PROTECTION", key)]

    presets = {f"@{library}" for library in WORKERS}
    client.config_set("maxmemory-protect", " ".join([*presets, "@langgraph"]))
    reasons = {key: rules(key) for key in written}
    assert {rule for found in reasons.values() for rule in found} == presets
    wrong = {key: found for key, found in reasons.items() if len(found) != (0 if LEFT_OUT.fullmatch(key) else 1)}
    assert not wrong, wrong
    assert not [key for key in CACHE_KEYS if rules(key)]


signal.signal(signal.SIGALRM, lambda *_: sys.exit(f"not finished within {LIMIT_SECONDS} s"))
signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
signal.alarm(LIMIT_SECONDS)
try:
    {"protected": protected, "unprotected": unprotected}[SCENARIO]()
except BaseException:
    for log in DIRECTORY.glob("*.log"):
        print(f"--- {log.name}\n{log.read_text()[-2000:]}", flush=True)
    raise
finally:
    stop_workers()
print("OK")
