"""Measures a mirror from Larder to Redis. Needs Linux, redis-benchmark, and `pip install -r requirements.txt`.

lag       the time from a write's acknowledgement until it can be read at the target, at a fixed rate of writes
failover  the same while a leader is killed, and the scans that this causes
cpu       the CPU time of a SET at all nodes together, without and with a mirror
switch    the first copy, the mirror's memory, and the pause of a planned switch under load
"""

from __future__ import annotations

import json
import os
import queue
import socket
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from statistics import median

from redis import ResponseError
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
)

VALUE_BYTES = 200
TICK_S = 0.005


def delay_stream(source: socket.socket, sink: socket.socket, delay_s: float) -> None:
    chunks: queue.SimpleQueue[tuple[float, bytes]] = queue.SimpleQueue()

    def receive() -> None:
        with suppress(OSError):
            while data := source.recv(1 << 18):
                chunks.put((time.monotonic() + delay_s, data))
        chunks.put((0, b""))

    def send() -> None:
        with suppress(OSError):
            for due, data in iter(chunks.get, (0, b"")):
                time.sleep(max(0, due - time.monotonic()))
                sink.sendall(data)
            sink.shutdown(socket.SHUT_WR)

    sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    for task in (receive, send):
        threading.Thread(target=task, daemon=True).start()


def slow_link(port: int, to: Server, round_trip_ms: int) -> int:
    """Forwards `port` with a delay, but without a limit on bandwidth."""
    listener = socket.create_server((HOST, port))

    def accept() -> None:
        while True:
            near, far = listener.accept()[0], socket.create_connection((HOST, to.port))
            delay_stream(near, far, round_trip_ms / 2000)
            delay_stream(far, near, round_trip_ms / 2000)

    threading.Thread(target=accept, daemon=True).start()
    return port


class Writer:
    """Sends pipelined SETs to all keys in turn, which leaves the mirror few repeated keys to combine."""

    def __init__(self, node: Server, keys: int) -> None:
        self.socket = socket.create_connection((HOST, node.port), TIMEOUT_S)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.replies = self.socket.makefile("rb")
        self.keys, self.sent, self.acknowledged = keys, 0, 0

    def write(self, count: int) -> None:
        form = b"*3\r\n$3\r\nSET\r\n$16\r\nkey:%012d\r\n$%d\r\n%b\r\n"
        numbers = range(self.sent, self.sent + count)
        self.socket.sendall(b"".join(form % (n % self.keys, VALUE_BYTES, os.urandom(VALUE_BYTES)) for n in numbers))
        self.sent += count
        self.acknowledged += sum(self.replies.readline() == b"+OK\r\n" for _ in numbers)

    def write_at(self, rate: int, stopped: threading.Event) -> float:
        """Returns the rate that it has reached."""
        start = time.monotonic()
        while not stopped.wait(TICK_S):
            self.write(min(2000, int((time.monotonic() - start) * rate) - self.sent))
        return self.acknowledged / (time.monotonic() - start)


def reports(mirror: Process) -> list[dict[str, int]]:
    return [json.loads(line) for line in mirror.output().split("\n")[:-1] if '"lag_ms"' in line]


def cpu_us(processes: list[Process]) -> float:
    stats = [Path(f"/proc/{process.child.pid}/stat").read_text().rpartition(")")[2].split() for process in processes]
    return sum(int(fields[11]) + int(fields[12]) for fields in stats) * 1e6 / os.sysconf("SC_CLK_TCK")


def memory_mib(process: Process, field: str) -> float:
    return int(Path(f"/proc/{process.child.pid}/status").read_text().partition(f"{field}:")[2].split()[0]) / 1024


class Benchmark:
    def __init__(self, machine: Machine) -> None:
        self.machine, self.options = machine, machine.options
        self.target = machine.server(self.options.redis)
        self.nodes = machine.cluster(self.options.nodes, "--keys", self.options.mode)
        writer = Writer(self.nodes[0], self.options.keys)
        while writer.sent < writer.keys:
            writer.write(min(2000, writer.keys - writer.sent))
        if writer.acknowledged != writer.keys:
            raise SystemExit(f"only {writer.acknowledged} keys were stored")
        self.leader = foremost_leader(self.nodes)

    def start_mirror(self) -> Process:
        round_trip = self.options.round_trip
        port = slow_link(self.machine.port(), self.target, round_trip) if round_trip else self.target.port
        start = time.monotonic()
        mirror = self.machine.larder(self.leader, "export", url(port), "--follow", "--json")
        mirror.wait_for("in_step")
        print(f"first copy of {self.options.keys:,} keys: {time.monotonic() - start:.1f} s")
        time.sleep(2)
        return mirror

    @contextmanager
    def load(self, node: Server) -> Iterator[Writer]:
        writer, stopped = Writer(node, self.options.keys), threading.Event()
        with ThreadPoolExecutor() as pool:
            rate = pool.submit(writer.write_at, self.options.rate, stopped)
            try:
                yield writer
            finally:
                stopped.set()
        print(f"load: {rate.result():,.0f} writes/s, {writer.sent - writer.acknowledged} errors")

    def probe(self, node: Server, victim: Server | None) -> list[float]:
        """Writes new keys without waiting for their copies, so that a stall counts for as long as it lasts."""
        underway: dict[str, float] = {}
        lags_ms: list[float] = []

        def write() -> None:
            end, doomed = time.monotonic() + self.options.seconds, victim
            while (now := time.monotonic()) < end:
                with suppress(ResponseError):
                    node.client.set(f"probe:{now}", 1)
                    underway[f"probe:{now}"] = time.monotonic()
                # Right after an acknowledgement, so that a probe is likely to be caught by the failover.
                if doomed and end - now < self.options.seconds * 0.7:
                    doomed.process.stop()
                    doomed = None
                time.sleep(TICK_S)

        with ThreadPoolExecutor() as pool:
            writing = pool.submit(write)
            while not writing.done() or underway:
                time.sleep(0.002)
                if keys := list(underway):
                    values, now = self.target.client.mget(keys), time.monotonic()
                    if now - underway[keys[0]] > TIMEOUT_S:
                        raise SystemExit(f"{keys[0]} has not arrived")
                    lags_ms.extend((now - underway.pop(key)) * 1000 for key, value in zip(keys, values) if value)
            writing.result()
        return sorted(lags_ms)

    def lag(self, victim: Server | None = None) -> None:
        node = next(node for node in [self.leader, *self.nodes] if node is not victim)
        mirror = self.start_mirror()
        first = len(reports(mirror)) - 1
        with self.load(node):
            lags = self.probe(node, victim)
        mirror.check_running()
        told = reports(mirror)[first:]
        p99 = lags[len(lags) * 99 // 100]
        print(f"lag of {len(lags):,} probes: p50 {median(lags):.0f} ms, p99 {p99:.0f} ms, max {lags[-1]:.0f} ms")
        print(f"highest lag in reports, one a second: {max(report['lag_ms'] or 0 for report in told)} ms")
        print(f"new scans: {told[-1]['scans'] - told[0]['scans']}")

    def failover(self) -> None:
        self.lag(victim=self.leader)

    def cost(self, mirrors: list[Process]) -> float:
        groups = [[node.process for node in self.nodes], mirrors]
        before = [cpu_us(group) for group in groups]
        if self.options.pipeline:
            count = self.options.rate * self.options.seconds
            flags = f"-q -t set -n {count} -r {self.options.keys} -d {VALUE_BYTES} -P {self.options.pipeline}"
            self.machine.start("redis-benchmark", "-h", HOST, "-p", self.leader.port, *flags.split()).wait_success()
        else:
            with self.load(self.leader) as writer:
                time.sleep(self.options.seconds)
            count = writer.acknowledged
        # What the mirror has yet to copy is part of the cost.
        end = time.monotonic()
        time.sleep(1.1)
        while any(m.check_running() and reports(m)[-1]["lag_ms"] / 1000 > time.monotonic() - end - 1 for m in mirrors):
            time.sleep(0.1)
        nodes, mirror = ((cpu_us(group) - start) / count for group, start in zip(groups, before))
        print(
            f"CPU per SET: {nodes:.1f} µs at the nodes, " + (f"{mirror:.1f} µs in the" if mirrors else "no"), "mirror"
        )
        return float(nodes)

    def cpu(self) -> None:
        without = self.cost([])
        print(f"at the nodes, with a mirror: {self.cost([self.start_mirror()]) / without:.2f} times")

    def switch(self) -> None:
        mirror = self.start_mirror()
        with self.load(self.leader):
            time.sleep(self.options.seconds)
            print(
                f"the mirror's RSS: {memory_mib(mirror, 'VmRSS'):.0f} MiB, peak {memory_mib(mirror, 'VmHWM'):.0f} MiB"
            )
        start = time.monotonic()
        self.leader.client.execute_command("CLIENT", "PAUSE", 3_600_000, "WRITE")
        mirror.interrupt()
        mirror.wait_for("caught_up")
        print(f"from CLIENT PAUSE until caught up: {time.monotonic() - start:.2f} s")
        mirror.wait_success()
        print(f"until compared and equal: {time.monotonic() - start:.1f} s")


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("measure", choices=["lag", "failover", "cpu", "switch"])
    parser.add_argument("--nodes", type=at_least(1), default=3, help="default: 3")
    parser.add_argument("--mode", choices=["together", "spread"], default="together", help="as in `larder keys`")
    parser.add_argument("--keys", type=at_least(1), default=100_000, help="default: 100,000")
    parser.add_argument("--rate", type=at_least(1), default=10_000, help="writes a second (default: 10,000)")
    parser.add_argument("--seconds", type=at_least(1), default=15, help="of load (default: 15)")
    parser.add_argument("--round-trip", type=at_least(0), default=0, metavar="MS", help="between mirror and target")
    parser.add_argument("--pipeline", type=at_least(1), help="cpu: redis-benchmark sends the SETs, at full speed")
    options = parser.parse_args()
    if options.measure == "failover" and options.nodes < 3:
        parser.error("a failover needs three nodes")
    with local_machine(options) as machine:
        getattr(Benchmark(machine), options.measure)()


if __name__ == "__main__":
    main()
