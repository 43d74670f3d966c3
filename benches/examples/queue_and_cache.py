"""Runs an RQ queue and a Django cache on one URL, on Larder and on Redis. Needs `pip install -r requirements.txt`.

Jobs are queued, the cache is written three times over, and then a worker runs what is left of the jobs. Larder has
three nodes, and the queue's leader is killed halfway. Redis is a single server, and is not killed.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

from django.core.cache.backends.redis import RedisCache
from redis import Redis, RedisError
from rq import Queue, SimpleWorker

HOST = "127.0.0.1"
JOBS = 500
MAXMEMORY = 64 << 20
PAGE_BYTES = 64 << 10
WRITES = 3 * MAXMEMORY // PAGE_BYTES


def url(port: int) -> str:
    return f"redis://{HOST}:{port}/0"


def application(port: int, halfway: Callable[[], object], before_work: Callable[[], object]) -> str:
    """Returns the lost jobs and the failed writes, as cells of the table."""
    queue = Queue(connection=Redis.from_url(url(port)))
    cache = RedisCache(url(port), {})
    for number in range(JOBS):
        queue.enqueue("math.factorial", number)
    failed = 0
    for number in range(WRITES):
        if number == WRITES // 2:
            halfway()
        try:
            cache.set(f"page:{number}", os.urandom(PAGE_BYTES), timeout=3600)
        except RedisError:
            failed += 1
    before_work()
    SimpleWorker([queue], connection=queue.connection).work(burst=True, logging_level="ERROR")
    return f"{JOBS - queue.finished_job_registry.count} of {JOBS} | {failed:,} of {WRITES:,}"


def wait_until(what: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 30
    while time.monotonic() < deadline:
        with suppress(RedisError):
            if condition():
                return
        time.sleep(0.1)
    raise SystemExit(f"timed out waiting until {what}")


@contextmanager
def server(command: list[str], port: int) -> Iterator[Any]:
    """Starts a server in a temporary directory, and yields a client."""
    flags = ["--bind", HOST, "--port", str(port), "--maxmemory", str(MAXMEMORY), "--save", ""]
    client: Any = Redis.from_url(url(port))
    with tempfile.TemporaryDirectory() as directory:
        process = subprocess.Popen(command + flags, cwd=directory, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        try:
            # The process id keeps the example from writing to another server that has the port.
            wait_until(f"{command[0]} serves port {port}", lambda: client.info()["process_id"] == process.pid)
            yield client
        finally:
            process.kill()
            process.wait()


def on_redis(program: str, port: int, policy: str) -> str:
    with server([program, "--maxmemory-policy", policy], port) as redis:
        # Under noeviction the worker's own writes would fail, so the limit is lifted for it.
        result = application(port, halfway=lambda: None, before_work=lambda: redis.config_set("maxmemory", 0))
        return f"| Redis {redis.info()['redis_version']}, `{policy}` | {result} |"


def on_larder(program: str, port: int, protect: str) -> str:
    command = [program, "serve", "--data-dir", "data", "--keys", "together", "--maxmemory-protect", protect]
    with ExitStack() as stack:
        nodes = {port: stack.enter_context(server(command, port))}
        for other in (port + 1, port + 2):
            nodes[other] = stack.enter_context(server([*command, "--join", f"{HOST}:{port}"], other))

        def status() -> dict[str, Any]:
            output = subprocess.run([program, "status", "-h", HOST, "-p", str(port), "--json"], capture_output=True)
            return dict(json.loads(output.stdout))

        def is_replicated() -> bool:
            now = status()
            return not now["moves"] and all(len(partition["copies"]) == 3 for partition in now["partitions"])

        wait_until("the keys have three replicas", is_replicated)
        ports = {node["no"]: int(node["client"].rpartition(":")[2]) for node in status()["nodes"]}
        leader = ports.pop(status()["partitions"][0]["leader"])
        follower = min(ports.values())
        pid = nodes[leader].info()["process_id"]
        result = application(follower, halfway=lambda: os.kill(pid, signal.SIGKILL), before_work=lambda: None)
        return f"| Larder, {f'`maxmemory-protect {protect}`' if protect else 'nothing protected'} | {result} |"


def executable(name: str) -> str:
    path = shutil.which(name)
    if path is None:
        raise argparse.ArgumentTypeError(f"no such program: {name}")
    return os.path.abspath(path)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--larder", type=executable, default="larder", metavar="PROGRAM")
    parser.add_argument("--redis", type=executable, default="redis-server", metavar="PROGRAM")
    parser.add_argument("--port", type=int, default=6400, help="the first of three free ports (default: 6400)")
    options = parser.parse_args()
    print("| Server | Lost jobs | Failed cache writes |\n|-|-|-|")
    for policy in ("allkeys-lru", "noeviction"):
        print(on_redis(options.redis, options.port, policy), flush=True)
    for protect in ("", "@queues"):
        print(on_larder(options.larder, options.port, protect), flush=True)


if __name__ == "__main__":
    main()
