"""Moves a running application from a Redis with Sentinel to Larder, back, and there again. Then Larder fails, and the
application returns in an emergency. Needs `pip install -r requirements.txt`.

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
from collections.abc import Callable, Iterator
from contextlib import contextmanager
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
        # A load holds its lock during each action.
        self.locks = [threading.Lock(), threading.Lock()]
        self.error: Exception | None = None
        loads = zip([self.enqueue, self.cache.write], [0.03, 0.001], self.locks)
        self.threads = [threading.Thread(target=self.repeat, args=load, daemon=True) for load in loads]
        for thread in self.threads:
            thread.start()

    def point_at(self, server: Server) -> None:
        draft = self.record.with_suffix(".new")
        draft.write_text(str(server.port))
        draft.replace(self.record)

    def start_worker(self, queue: str) -> Process:
        return self.machine.start(sys.executable, os.path.abspath(__file__), "worker", self.record, queue)

    def repeat(self, action: Callable[[], None], pause_s: float, lock: threading.Lock) -> None:
        try:
            while not self.stopped.wait(pause_s):
                with lock:
                    action()
                    # On a slow or busy machine, the import would never catch up with a fixed rate.
                    if self.is_paced:
                        self.client.wait(2, 5000)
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

    def unfinished(self, queue: Queue) -> int:
        """A job counts from the moment at which it is queued, whichever list or worker has it."""
        self.finished()
        jobs = Job.fetch_many(self.jobs, self.client)
        return sum(
            job is not None and job.origin == queue.name and job.get_status(refresh=False) != "finished" for job in jobs
        )

    @contextmanager
    def idle(self) -> Iterator[None]:
        """Holds the producer and the cache, and waits for the workers."""
        with self.locks[0], self.locks[1]:
            wait_until("the workers are idle", lambda: not self.unfinished(self.queues[0]))
            yield

    def verify(self) -> None:
        self.stopped.set()
        for thread in self.threads:
            thread.join(TIMEOUT_S)
        self.workers.append(self.start_worker("nightly"))
        # RQ abandons a job if its worker is interrupted between taking and starting it.
        wait_until("all jobs have finished", lambda: not any(map(self.unfinished, self.queues)))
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


def start_sentinel(machine: Machine, primary: Server) -> Server:
    port, settings = machine.port(), machine.directory / "sentinel.conf"
    settings.write_text(f"sentinel monitor main {HOST} {primary.port} 1\nsentinel down-after-milliseconds main 5000\n")
    return Server(machine.start(machine.options.redis, settings, "--sentinel", "--bind", HOST, "--port", port), port)


def move(
    application: Application, nodes: list[Server], redis: Server, sentinel: Server, *flags: str
) -> tuple[Server, Process]:
    """Returns the node that the application uses afterwards, and the mirror."""
    machine, source = application.machine, url(sentinel.port)
    print(f"1. Import from Redis into {len(nodes)} nodes")
    importer = machine.larder(nodes[0], "import", source, "--follow", *flags)
    application.is_paced = True
    importer.wait_for("in step")
    application.work()

    print("2. Compare")
    for line in machine.larder(nodes[0], "compare", source, "--reads", 1).wait_success().splitlines():
        print(f"   {line}")

    print("3. Switch to Larder")
    # The application avoids the leader, which is to be killed.
    leader = foremost_leader(nodes)
    entry = next(node for node in nodes if node is not leader)
    application.is_paced = False
    application.work()
    # Otherwise Sentinel would take the pause for a failure.
    sentinel.client.execute_command("SENTINEL", "SET", "main", "down-after-milliseconds", HOUR_MS)
    switch(application, importer, redis, entry)
    # The pause has held its PINGs, so the former setting must wait for an answer.
    wait_until("Sentinel is answered", lambda: sentinel.client.sentinel_master("main")["last-ok-ping-reply"] < 1000)
    sentinel.client.execute_command("SENTINEL", "SET", "main", "down-after-milliseconds", 5000)

    print("4. Mirror back to Redis")
    mirror = machine.larder(leader, "export", source, "--follow", "--replace")
    mirror.wait_for("in step")
    application.work()
    return entry, mirror


def return_in_an_emergency(
    application: Application, nodes: list[Server], redis: Server, sentinel: Server, mirror: Process
) -> None:
    # A failure loses the writes within the mirror's lag. Here there are none, so that every write can be checked.
    with application.idle():
        application.client.set("last write", 1)
        wait_until("the mirror has copied it", lambda: redis.client.exists("last write"))
        application.machine.larder(nodes[0], "compare", url(sentinel.port), "--prefix", "page:").wait_success()
        application.point_at(redis)
        for node in nodes:
            node.process.stop()
    application.work()
    wait_until("the mirror has noticed the clients", lambda: mirror.child.poll() is not None)
    print(f"   {mirror.output().splitlines()[-1]}")
    print(f"   {application.machine.larder(nodes[0], 'promote', url(sentinel.port)).wait_success().strip()}")
    # Larder returns, and a supervisor starts the mirror again.
    for node in nodes:
        node.process.start()
    wait_until("Larder is back", lambda: nodes[0].client.dbsize() >= 0)
    mirror = application.machine.larder(nodes[0], "export", url(sentinel.port), "--follow")
    if mirror.child.wait(TIMEOUT_S) != 1:
        raise mirror.failure()
    application.work()


def migrate(machine: Machine) -> None:
    redis = machine.server(machine.options.redis, "--repl-diskless-sync-delay", 0)
    machine.server(machine.options.redis, "--replicaof", HOST, redis.port)
    sentinel = start_sentinel(machine, redis)
    application = Application(machine, redis)
    nodes = machine.cluster(machine.options.nodes)
    application.work()
    entry, mirror = move(application, nodes, redis, sentinel)

    print("5. Add a node, and kill one")
    machine.add_node(nodes)
    wait_replicated(nodes)
    application.work()
    victim = foremost_leader([node for node in nodes if node is not entry])
    victim.process.stop()
    application.work()
    victim.process.start()
    wait_replicated(nodes)

    print("6. Switch back to Redis")
    switch(application, mirror, entry, redis)

    print("Once more")
    _, mirror = move(application, nodes, redis, sentinel, "--replace")
    print("7. Return while Larder is down")
    return_in_an_emergency(application, nodes, redis, sentinel, mirror)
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
