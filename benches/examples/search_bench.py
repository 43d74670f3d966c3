"""Measures vector search, with the vectors that embeddings.py writes.

queries      CPU time and recall of four kinds of query beside faiss's flat scan, and on one node the cost of indexing
latency      the latency of GET, alone and beside a client that searches without pause
restart      the time until a search succeeds after a restart (vectors are repeated to reach --count)
vector-sets  the same queries for the vector sets of Redis 8

Needs Linux and `pip install -r requirements.txt`.
"""

# mypy: disable-error-code="import-not-found"
from __future__ import annotations

import itertools
import multiprocessing
import signal
import time
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from statistics import quantiles

import faiss
import numpy as np
from servers import TIMEOUT_S, Machine, Server, argument_parser, at_least, local_machine, wait_until

DIMENSIONS = 384
QUERIES = 200
# One pass over the cheapest queries is so short that a background task would distort it.
PASSES = 10
TENANTS = 100
NEAREST = 10
RADIUS = 0.1
KNN = f"=>[KNN {NEAREST} @vector $vector AS distance]"
RANGE = f"@vector:[VECTOR_RANGE {RADIUS} $vector]=>{{$YIELD_DISTANCE_AS: distance}}"
# The reference distances are summed in single precision.
TOLERANCE = 1e-6
Command = list[object]


@dataclass
class Case:
    name: str
    algorithm: str = "FLAT"
    is_range: bool = False
    has_tenant: bool = False


EXACT = Case("ten nearest, exact")
APPROXIMATE = Case("ten nearest, HNSW", "HNSW")
CASES = [EXACT, Case("range of 0.1", is_range=True), Case("one tenant in 100", has_tenant=True), APPROXIMATE]


def cpu_s(machine: Machine) -> float:
    """Sums the servers' clocks that clock_getcpuclockid(3) names, which are finer than the ticks in /proc."""
    return sum(time.clock_gettime((~process.child.pid << 3) | 2) for process in machine.processes)


def used_memory(server: Server) -> int:
    time.sleep(1)
    return int(server.client.info("memory")["used_memory"])


def send_all(server: Server, commands: Iterable[Command]) -> None:
    pipeline = server.client.pipeline(transaction=False)
    for command in commands:
        if len(pipeline.execute_command(*command)) == 500:
            pipeline.execute()
    pipeline.execute()


def print_get_latency(node: Server, label: str) -> None:
    samples = []
    for number in range(3000):
        time.sleep(0.001)
        start = time.perf_counter()
        node.client.get(f"plain:{number % 100}")
        samples.append((time.perf_counter() - start) * 1e3)
    percentiles = quantiles(samples, n=100)
    print(f"GET {label}: p50 {percentiles[49]:.2f} ms, p99 {percentiles[98]:.2f} ms")


class Benchmark:
    def __init__(self, machine: Machine) -> None:
        self.machine, self.count = machine, machine.options.count
        rows = np.fromfile(machine.options.embeddings, "<f4").reshape(-1, DIMENSIONS)
        self.probes, self.vectors = rows[:QUERIES], rows[QUERIES : QUERIES + self.count]
        if len(self.vectors) < (1 if machine.options.measure == "restart" else self.count):
            raise SystemExit(f"the file has only {len(self.vectors)} vectors besides {QUERIES} for queries")
        faiss.omp_set_num_threads(1)
        self.reference = faiss.IndexFlatIP(DIMENSIONS)
        self.reference.add(self.vectors)

    def blob(self, number: int) -> bytes:
        return bytes(self.vectors[number % len(self.vectors)].tobytes())

    def loaded_node(self) -> Server:
        node = self.machine.cluster(self.machine.options.nodes, "--threads", self.machine.options.threads)[0]
        numbers = range(self.count)
        send_all(node, (["HSET", f"doc:{no}", "tenant", no % TENANTS, "vector", self.blob(no)] for no in numbers))
        return node

    def search(self, case: Case, number: int) -> Command:
        query = RANGE if case.is_range else (f"(@tenant:{{{number % TENANTS}}})" if case.has_tenant else "*") + KNN
        options = f"NOCONTENT SORTBY distance DIALECT 2 TIMEOUT {TIMEOUT_S * 1000} PARAMS 2 vector".split()
        return ["FT.SEARCH", case.algorithm, query, *options, self.probes[number].tobytes()]

    def similar(self, case: Case, number: int) -> Command:
        command: Command = ["VSIM", "set", "FP32", self.probes[number].tobytes(), "COUNT", NEAREST]
        if case.has_tenant:
            return [*command, "FILTER", f".tenant == {number % TENANTS}"]
        # A vector set halves the cosine distance.
        return [*command, "EPSILON", RADIUS / 2] if case.is_range else [*command, "TRUTH"] if case is EXACT else command

    def build(self, server: Server, label: str, commands: Iterable[Command]) -> None:
        memory, start = used_memory(server), cpu_s(self.machine)
        send_all(server, commands)
        micros = (cpu_s(self.machine) - start) * 1e6 / self.count
        if len(self.machine.processes) == 1:
            print(f"{label}: {micros:.1f} us of CPU and {(used_memory(server) - memory) / self.count:.0f} B a vector")

    def create_index(self, node: Server, case: Case) -> None:
        schema = f"tenant TAG vector VECTOR {case.algorithm} 6 TYPE FLOAT32 DIM {DIMENSIONS} DISTANCE_METRIC COSINE"
        create: Command = ["FT.CREATE", case.algorithm, "PREFIX", 1, "doc:", "SCHEMA", *schema.split()]
        # The search waits until the index is built.
        self.build(node, f"{case.algorithm} index", [create, self.search(case, 0)])
        time.sleep(2)  # Status is up to a second old.
        wait_until("all replicas have the index", lambda: not any(it["backlog"] for it in node.status()["indexes"]))

    def faiss_ms(self) -> float:
        start, rounds = time.thread_time(), 50
        for number in range(rounds):
            self.reference.search(self.probes[number : number + 1], NEAREST)
        return (time.thread_time() - start) * 1e3 / rounds

    def recall(self, case: Case, replies: list[list[object]]) -> str:
        hits = wanted = 0
        for number, distances in enumerate(1 - self.probes @ self.vectors.T):
            if case.has_tenant:
                distances[np.arange(self.count) % TENANTS != number % TENANTS] = np.inf
            nearest = np.partition(distances, NEAREST)[:NEAREST]
            limit = min(nearest.max(), RADIUS if case.is_range else np.inf) + TOLERANCE
            found = {int(key.removeprefix(b"doc:")) for key in replies[number] if isinstance(key, bytes)}
            hits += sum(distances[no] <= limit for no in found)
            wanted += sum(nearest <= limit)
        return f"recall {hits / wanted:.3f} of {wanted}" if wanted else "no matches"

    def report(self, server: Server, case: Case, commands: list[Command]) -> None:
        reference_ms, start = self.faiss_ms(), cpu_s(self.machine)
        replies = [server.client.execute_command(*command) for command in commands * PASSES]
        cpu_ms = (cpu_s(self.machine) - start) * 1e3 / len(replies)
        ratio = f"{cpu_ms / reference_ms:.3f} times faiss's {reference_ms:.1f} ms"
        print(f"{case.name:20}{cpu_ms:6.2f} ms of CPU, {ratio}, {self.recall(case, replies)}")

    def queries(self) -> None:
        node = self.loaded_node()
        self.create_index(node, EXACT)
        self.create_index(node, APPROXIMATE)
        for case in CASES:
            self.report(node, case, [self.search(case, number) for number in range(QUERIES)])

    def latency(self) -> None:
        node = self.loaded_node()
        self.create_index(node, EXACT)
        send_all(node, (["SET", f"plain:{number}", "value"] for number in range(100)))
        print_get_latency(node, "alone")

        def search_forever() -> None:
            for number in itertools.cycle(range(QUERIES)):
                node.client.execute_command(*self.search(EXACT, number))

        searcher = multiprocessing.get_context("fork").Process(target=search_forever, daemon=True)
        searcher.start()
        print_get_latency(node, "beside searches")
        if not searcher.is_alive():
            raise SystemExit("the searches have failed")
        searcher.kill()

    def restart(self) -> None:
        node = self.loaded_node()
        self.create_index(node, APPROXIMATE)
        node.client.save()
        node.process.stop(signal.SIGTERM)
        start = time.monotonic()
        node.process.start()
        wait_until("the keys are loaded", lambda: node.process.check_running() and node.client.dbsize() == self.count)
        loaded = time.monotonic()
        wait_until("a search succeeds", lambda: node.client.execute_command(*self.search(APPROXIMATE, 0))[0] == NEAREST)
        print(f"{self.count} keys loaded in {loaded - start:.1f} s, searchable {time.monotonic() - loaded:.1f} s later")

    def vector_sets(self) -> None:
        def add(no: int) -> Command:
            return ["VADD", "set", "FP32", self.blob(no), f"doc:{no}", "SETATTR", f'{{"tenant":{no % TENANTS}}}']

        server = self.machine.server(self.machine.options.redis)
        self.build(server, "vector set, which keeps no originals", map(add, range(self.count)))
        for case in CASES:
            self.report(server, case, [self.similar(case, number) for number in range(QUERIES)])


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("measure", choices=["queries", "latency", "restart", "vector-sets"])
    parser.add_argument("embeddings", type=Path)
    parser.add_argument("--count", type=at_least(NEAREST * TENANTS), default=100_000, help="default: %(default)s")
    parser.add_argument("--threads", type=at_least(1), default=1, help="of each node (default: %(default)s)")
    parser.add_argument("--nodes", type=at_least(1), default=1, help="default: %(default)s")
    options = parser.parse_args()
    with local_machine(options) as machine:
        getattr(Benchmark(machine), options.measure.replace("-", "_"))()


if __name__ == "__main__":
    main()
