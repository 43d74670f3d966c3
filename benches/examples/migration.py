"""Moves a running application from Redis to Larder and back. Needs `pip install redis rq`.

The application has RQ workers, a producer and a cache. None of them is stopped or told of a switch: they only
reconnect. Every job and every acknowledged write is checked. The steps are those of docs/migrating/from-redis.md.
"""

from __future__ import annotations

import os
import random
import socket
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from redis import Connection, ConnectionPool, Redis, ResponseError
from redis.backoff import ConstantBackoff
from redis.retry import Retry
from rq import Queue, SimpleWorker
from rq.job import Job
from servers import (
    HOST,
    TIMEOUT_S,
    Machine,
    Process,
    Server,
    argument_parser,
    at_least,
    foremost_leader,
    local_machine,
    url,
    wait_replicated,
    wait_until,
)

HOUR_MS = 3_600_000
PAGES = 2000
BACKLOG = 10


def connect(record: Path) -> Redis:
    """A client that looks up its server in the file `record` whenever it connects, as it would in DNS."""

    class ResolvingConnection(Connection):
        def _connect(self) -> socket.socket:
            connection = socket.create_connection((HOST, int(record.read_text())), self.socket_timeout)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            return connection

    retry = Retry(ConstantBackoff(0.05), 5)
    pool = ConnectionPool(connection_class=ResolvingConnection, retry=retry, protocol=2, socket_timeout=5 * TIMEOUT_S)
    return Redis(connection_pool=pool)


def now_ms() -> int:
    return time.time_ns() // 1_000_000


class Cache:
    """Sets and deletes pages. Each write is checked before the next one to its key, or else at the end."""

    def __init__(self, client: Redis) -> None:
        self.client: Any = client
        self.acknowledged: dict[str, tuple[bytes | None, int]] = {}
        self.writes = 0
        self.lost: list[str] = []

    def ask(self, *command: object) -> object:
        """All commands of the cache are idempotent, so they can be repeated after a failover."""
        while True:
            try:
                return self.client.execute_command(*command)
            except ResponseError as error:
                if not str(error).startswith("UNCERTAIN"):
                    raise

    def check(self, key: str) -> None:
        value, expiry = self.acknowledged.get(key, (None, 0))
        start = now_ms()
        found = self.ask("GET", key), self.ask("PEXPIRETIME", key)
        expires_meanwhile = start - 100 <= expiry <= now_ms() + 100
        if not expires_meanwhile and found != ((value, expiry) if expiry > start else (None, -2)):
            self.lost.append(key)

    def write(self) -> None:
        key = f"page:{random.randrange(min(PAGES, self.writes + 1))}"
        self.check(key)
        if random.random() < 0.1:
            self.ask("DEL", key)
            self.acknowledged[key] = None, 0
        else:
            # Some pages expire soon, and so also during a pause.
            value, expiry = os.urandom(200), now_ms() + (500 if random.random() < 0.1 else HOUR_MS)
            self.ask("SET", key, value, "PXAT", expiry)
            self.acknowledged[key] = value, expiry
        self.writes += 1


class Application:
    def __init__(self, machine: Machine, server: Server) -> None:
        self.machine, self.record = machine, machine.directory / "address"
        self.point_at(server)
        self.client = connect(self.record)
        self.cache = Cache(self.client)
        # No worker takes the nightly jobs until the end, so they wait in their queue through both switches.
        self.queues = [Queue(name, connection=self.client) for name in ("default", "nightly")]
        self.jobs: list[str] = []
        self.workers = [self.start_worker("default") for _ in range(2)]
        self.stopped = threading.Event()
        self.is_paced = False
        self.error: Exception | None = None
        loads = [(self.enqueue, 0.03), (self.cache.write, 0.001)]
        self.threads = [threading.Thread(target=self.repeat, args=load, daemon=True) for load in loads]
        for thread in self.threads:
            thread.start()

    def point_at(self, server: Server) -> None:
        draft = self.record.with_suffix(".new")
        draft.write_text(str(server.port))
        draft.replace(self.record)

    def start_worker(self, queue: str) -> Process:
        return self.machine.start(sys.executable, os.path.abspath(__file__), "worker", self.record, queue)

    def repeat(self, action: Callable[[], None], pause_s: float) -> None:
        try:
            while not self.stopped.wait(pause_s):
                action()
                # On a slow or busy machine, the import would never catch up with a fixed rate.
                if self.is_paced:
                    self.client.wait(1, 5000)
        except Exception as error:
            self.error = error

    def enqueue(self) -> None:
        if self.queues[0].count >= BACKLOG:
            return
        number = len(self.jobs)
        queue = self.queues[number % 5 == 0]
        self.jobs.append(queue.enqueue("math.isqrt", number**2, result_ttl=3600).id)

    def finished(self) -> int:
        if self.error is not None:
            raise SystemExit(f"the application has failed: {self.error!r}")
        for worker in self.workers:
            worker.check_running()
        return sum(queue.finished_job_registry.count for queue in self.queues)

    def work(self) -> None:
        """Waits until the producer, the workers and the cache have all made progress."""

        def counts() -> list[int]:
            return [len(self.jobs), self.finished(), self.cache.writes]

        goals = [count + self.machine.options.jobs for count in counts()]
        wait_until("the application works", lambda: all(count >= goal for count, goal in zip(counts(), goals)))

    def verify(self) -> None:
        self.stopped.set()
        for thread in self.threads:
            thread.join(TIMEOUT_S)
        self.workers.append(self.start_worker("nightly"))
        # RQ abandons a job in the intermediate queue if its worker is interrupted between taking and starting it.
        lists = [key for queue in self.queues for key in (queue.key, queue.intermediate_queue_key)]
        wait_until("all jobs have started", lambda: self.finished() and not self.client.exists(*lists))
        for worker in self.workers:
            worker.interrupt()
        for worker in self.workers:
            worker.wait_success()
        jobs = Job.fetch_many(self.jobs, self.client)
        results = [[result.return_value for result in job.results()] if job else [] for job in jobs]
        lost = [self.jobs[number] for number, values in enumerate(results) if number not in values]
        for key in self.cache.acknowledged:
            self.cache.check(key)
        print(f"jobs: {len(jobs):,} queued, {len(lost)} lost, {sum(len(values) > 1 for values in results)} run twice")
        print(f"cache writes: {self.cache.writes:,} acknowledged, {len(self.cache.lost)} lost")
        if lost or self.cache.lost:
            raise SystemExit(f"lost: {' '.join(lost[:10] + self.cache.lost[:10])}")
        print("No job and no acknowledged write was lost.\nOK")


def switch(application: Application, copier: Process, old: Server, new: Server) -> None:
    start = time.monotonic()
    # The pause must not run out: the old server would then acknowledge writes that nothing copies.
    old.client.execute_command("CLIENT", "PAUSE", HOUR_MS, "WRITE")
    copier.interrupt()
    copier.wait_success()
    application.point_at(new)
    # This discards the held writes. They have not run, so their clients can repeat them at the new server.
    for kind in ("normal", "pubsub"):
        old.client.execute_command("CLIENT", "KILL", "TYPE", kind)
    print(f"   writes waited for {time.monotonic() - start:.1f} s, including the comparison")
    application.work()
    old.client.execute_command("CLIENT", "UNPAUSE")


def migrate(machine: Machine) -> None:
    redis = machine.server(machine.options.redis, "--repl-diskless-sync-delay", 0)
    application = Application(machine, redis)
    nodes = machine.cluster(machine.options.nodes)
    application.work()

    print(f"1. Import from Redis into {len(nodes)} nodes")
    importer = machine.larder(nodes[0], "import", url(redis.port), "--follow")
    application.is_paced = True
    importer.wait_for("in step")
    application.work()

    print("2. Compare")
    for line in machine.larder(nodes[0], "compare", url(redis.port), "--reads", 1).wait_success().splitlines():
        print(f"   {line}")

    print("3. Switch to Larder")
    # The application avoids the leader, which is to be killed.
    leader = foremost_leader(nodes)
    entry = next(node for node in nodes if node is not leader)
    application.is_paced = False
    application.work()
    switch(application, importer, redis, entry)

    print("4. Mirror back to Redis")
    mirror = machine.larder(leader, "export", url(redis.port), "--follow", "--replace")
    mirror.wait_for("in step")
    application.work()

    print("5. Add a node, and kill one")
    machine.add_node(nodes)
    wait_replicated(nodes)
    application.work()
    foremost_leader([node for node in nodes if node is not entry]).process.stop()
    application.work()

    print("6. Switch back to Redis")
    switch(application, mirror, entry, redis)
    for node in nodes:
        node.process.stop()
    application.verify()


def main() -> None:
    if sys.argv[1:2] == ["worker"]:
        SimpleWorker([sys.argv[3]], connection=connect(Path(sys.argv[2]))).work(logging_level="WARNING")
        return
    parser = argument_parser(__doc__)
    parser.add_argument("--nodes", type=at_least(2), default=3, help="nodes before one is added (default: 3)")
    parser.add_argument("--jobs", type=at_least(1), default=100, help="jobs between two steps (default: 100)")
    with local_machine(parser.parse_args()) as machine:
        migrate(machine)


if __name__ == "__main__":
    main()
