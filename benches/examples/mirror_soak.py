"""Mirrors one cluster to several targets at once, under faults. Needs `pip install -r requirements.txt`.

The targets are --redis, a Redis Cluster of it, each --also, and Larder. Keys of all types change while leaders are
killed, mirrors restart, a node joins and partitions split. Counters must never go back at a target. After each fault
and at the end, all keys are compared with ordinary commands, so the result does not rest on `larder compare`.
"""

from __future__ import annotations

import itertools
import random
import signal
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from redis import RedisCluster, RedisError
from servers import (
    HOST,
    Machine,
    Process,
    Server,
    argument_parser,
    at_least,
    executable,
    foremost_leader,
    local_machine,
    url,
    wait_replicated,
    wait_until,
)

KEYS_PER_TYPE = 300
COUNTERS = [f"counter:{number}" for number in range(16)]
# A key's name begins with its kind. {0} and {1} are keys, {2} is a small number, and {3} a large one.
WRITES = {
    "string": ["SET {0} {3}", "APPEND {0} {2}", "MSET {0} {2} {1} {3}", "SETRANGE {0} {2}00 x"],
    "list": ["RPUSH {0} {2} x{3}", "LPOP {0}", "LMOVE {0} {1} LEFT RIGHT"],
    "hash": ["HSET {0} f{2} {3}", "HDEL {0} f{2}", "EVAL redis.call('HINCRBY',KEYS[1],'n',1) 1 {0}"],
    "set": ["SADD {0} {2}", "SADD {0} m{2}", "SPOP {0}", "SUNIONSTORE {0} {0} {1}"],
    "zset": ["ZADD {0} {3}.1 m{2}", "ZINCRBY {0} 0.3 m{2}", "ZPOPMIN {0}"],
    "stream": [
        "XADD {0} MAXLEN 20 1-* n {3}",
        "XGROUP CREATE {0} g 0 MKSTREAM",
        "XREADGROUP GROUP g c{2} COUNT 2 STREAMS {0} >",
        "XACK {0} g 1-0 1-2 1-{2}",
    ],
}
WRITES_OF_ANY_TYPE = ["DEL {0}", "PEXPIRE {0} {2}0", "EXPIRE {0} 9{3}", "PERSIST {0}", "RENAME {0} {1}"]
READS = {
    "counter": ["GET {}"],
    "string": ["GET {}"],
    "list": ["LRANGE {} 0 -1"],
    "hash": ["HGETALL {}"],
    "set": ["SMEMBERS {}"],
    "zset": ["ZRANGE {} 0 -1 WITHSCORES"],
    "stream": ["XRANGE {} - +", "XPENDING {} g"],
}


def random_write() -> list[str]:
    kind = random.choice(list(WRITES))
    if random.random() < 0.0001:
        return ["CACHE.INVALIDATE", "PREFIX", f"{kind}:2"]
    form = random.choice(WRITES_OF_ANY_TYPE if random.random() < 0.1 else WRITES[kind])
    keys = [f"{kind}:{random.randrange(KEYS_PER_TYPE)}" for _ in range(2)]
    return form.format(*keys, random.randint(1, 50), random.randrange(10**5, 10**6)).split()


def content(servers: list[Server]) -> dict[str, object]:
    """The replies to commands that read all keys and their expiry times."""
    found: dict[str, object] = {}
    for server in servers:
        keys = [key.decode() for key in server.client.keys() if not key.startswith(b"{larder:mirror}")]
        commands = [form.format(key) for key in keys for form in [*READS[key.partition(":")[0]], "PEXPIRETIME {}"]]
        pipeline = server.client.pipeline(transaction=False)
        for command in commands:
            pipeline.execute_command(*command.split())
        for command, reply in zip(commands, pipeline.execute(raise_on_error=False)):
            if isinstance(reply, RedisError):
                if "NOGROUP" not in str(reply):
                    raise reply
            elif command.startswith("ZRANGE"):
                # Versions print the same score with different numbers of digits.
                found[command] = reply[::2], [float(score) for score in reply[1::2]]
            else:
                found[command] = reply
    return found


def redis_cluster(machine: Machine) -> list[Server]:
    buses = [machine.port() for _ in range(3)]
    servers = [machine.server(machine.options.redis, "--cluster-enabled", "yes", "--cluster-port", b) for b in buses]
    for index, server in enumerate(servers):
        server.client.execute_command("CLUSTER", "ADDSLOTSRANGE", 16384 * index // 3, 16384 * (index + 1) // 3 - 1)
        server.client.execute_command("CLUSTER", "MEET", HOST, servers[0].port, buses[0])
    wait_until(
        "the Redis Cluster is up", lambda: all(s.client.cluster("INFO")["cluster_state"] == "ok" for s in servers)
    )
    return servers


@dataclass
class Target:
    name: str
    servers: list[Server]
    mirror: Process
    counters: Counter[str] = field(default_factory=Counter)

    def __post_init__(self) -> None:
        first = self.servers[0]
        self.client: Any = RedisCluster(HOST, first.port) if len(self.servers) > 1 else first.client

    def check_order(self, key: str) -> None:
        value = int(self.client.get(key) or 0)
        if value < self.counters[key]:
            raise SystemExit(f"{self.name}: {key} went back from {self.counters[key]} to {value}")
        self.counters[key] = value

    def differences(self, expected: dict[str, object]) -> list[str]:
        found = content(self.servers)
        different = [read for read in expected.keys() | found.keys() if expected.get(read) != found.get(read)]
        return [f"{self.name}: {read} gives {found.get(read)}, not {expected.get(read)}" for read in different]


class Soak:
    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        # So few partitions must split when a fourth node joins.
        self.nodes = machine.cluster(3, "--partitions", 3)
        groups = {"Larder": machine.cluster(1), "Redis Cluster": redis_cluster(machine)}
        for program in [machine.options.redis, *machine.options.also]:
            server = machine.server(program)
            info = server.client.info()
            name = f"Valkey {info['valkey_version']}" if "valkey_version" in info else f"Redis {info['redis_version']}"
            groups[name] = [server]
        self.targets = [
            Target(name, servers, machine.larder(self.nodes[0], "export", url(servers[0].port), "--follow"))
            for name, servers in groups.items()
        ]
        self.writes = 0
        self.wait_in_step()

    def wait_in_step(self) -> None:
        for target in self.targets:
            target.mirror.wait_for("in step")

    def write(self, stopped: threading.Event) -> None:
        while not stopped.wait(0.02):
            counter = random.choice(COUNTERS)
            pipeline = random.choice(self.nodes).client.pipeline(transaction=random.random() < 0.1)
            for _ in range(20):
                pipeline.execute_command(*random_write())
            with suppress(RedisError):
                replies = pipeline.incr(counter).execute(raise_on_error=False)
                self.writes += sum(not isinstance(reply, RedisError) for reply in replies)
            for target in self.targets:
                target.check_order(counter)

    def kill_leader(self) -> None:
        process = foremost_leader(self.nodes).process
        process.stop()
        time.sleep(random.uniform(0, 4))
        process.start()
        wait_replicated(self.nodes)

    def restart_mirrors(self) -> None:
        for target in self.targets:
            target.mirror.check_running()
            target.mirror.stop(random.choice([signal.SIGKILL, signal.SIGTERM]))
            target.mirror.start()
        self.wait_in_step()

    def join_and_split(self) -> None:
        self.machine.add_node(self.nodes)
        wait_until("a partition splits", lambda: len(self.nodes[0].status()["partitions"]) > 3)
        wait_replicated(self.nodes)

    def compare(self, patience_s: float) -> None:
        deadline = time.monotonic() + patience_s
        while True:
            expected = content(self.nodes[:1])
            differences = [line for target in self.targets for line in target.differences(expected)]
            if not differences:
                return
            if time.monotonic() > deadline:
                raise SystemExit("\n".join([f"{len(differences)} differences", *differences[:20]]))
            for target in self.targets:
                target.mirror.check_running()

    def run(self) -> None:
        start, seconds = time.monotonic(), self.machine.options.seconds
        faults = itertools.cycle([self.kill_leader, self.restart_mirrors])
        done: Counter[str] = Counter()
        while (elapsed := time.monotonic() - start) < seconds or len(done) < 3:
            fault = self.join_and_split if len(self.nodes) == 3 and elapsed > seconds / 3 else next(faults)
            stopped = threading.Event()
            with ThreadPoolExecutor() as pool:
                writing = pool.submit(self.write, stopped)
                try:
                    time.sleep(min(10, seconds / 20))
                    fault()
                    time.sleep(1)
                finally:
                    stopped.set()
            writing.result()
            # The short TTLs run out. Comparing now keeps the scan of a later restart from hiding a missed change.
            time.sleep(0.6)
            self.compare(patience_s=15)
            done[fault.__name__] += 1
            print(f"{time.monotonic() - start:.0f} s: equal after {fault.__name__}", flush=True)
        for target in self.targets:
            target.mirror.interrupt()
            target.mirror.wait_success()
        self.compare(patience_s=0)
        print(f"{self.writes:,} writes; " + ", ".join(f"{name}: {count}" for name, count in done.items()))
        names = ", ".join(target.name for target in self.targets)
        print(f"0 of {self.nodes[0].client.dbsize():,} keys differ, and no counter went back, at {names}")


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("--also", type=executable, nargs="+", default=[], metavar="PROGRAM", help="further servers")
    parser.add_argument("--seconds", type=at_least(1), default=3600, help="default: 3600; each fault occurs anyway")
    with local_machine(parser.parse_args()) as machine:
        Soak(machine).run()


if __name__ == "__main__":
    main()
