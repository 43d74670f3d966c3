"""Starts servers and mirrors on loopback for the scripts beside this file, and kills them at the end."""

from __future__ import annotations

import argparse
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from redis import Redis, RedisError

HOST = "127.0.0.1"
TIMEOUT_S = 120


def url(port: int) -> str:
    return f"redis://{HOST}:{port}"


def wait_until(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline:
        with suppress(RedisError):
            if condition():
                return
        time.sleep(0.01)
    raise SystemExit(f"timed out waiting until {what}")


def executable(name: str) -> str:
    path = shutil.which(name)
    if path is None:
        raise argparse.ArgumentTypeError(f"no such program: {name}")
    return os.path.abspath(path)


def at_least(minimum: int) -> Callable[[str], int]:
    def number(text: str) -> int:
        if int(text) < minimum:
            raise argparse.ArgumentTypeError(f"must be at least {minimum}")
        return int(text)

    return number


def port_list(text: str) -> list[int]:
    ranges = [part.split("-") for part in text.split(",")]
    return [port for ends in ranges for port in range(int(ends[0]), int(ends[-1]) + 1)]


def argument_parser(description: str, needs_redis: bool = True) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--larder", type=executable, default="larder", metavar="PROGRAM")
    if needs_redis:
        parser.add_argument("--redis", type=executable, default="redis-server", metavar="PROGRAM")
    parser.add_argument("--ports", type=port_list, default="6400-6499", help="free ports (default: %(default)s)")
    return parser


class Process:
    """A program with a directory of its own, which also holds its output."""

    def __init__(self, command: list[str], directory: Path) -> None:
        self.command, self.directory = command, directory
        self.start()

    def start(self) -> None:
        with open(self.directory / "output", "wb") as log:
            self.child = subprocess.Popen(self.command, cwd=self.directory, stdout=log, stderr=log)

    def output(self) -> str:
        return (self.directory / "output").read_text(errors="replace")

    def failure(self) -> SystemExit:
        return SystemExit(f"{' '.join(self.command)} has ended with {self.child.returncode}:\n{self.output()[-4000:]}")

    def check_running(self) -> bool:
        if self.child.poll() is not None:
            raise self.failure()
        return True

    def wait_for(self, text: str) -> None:
        wait_until(f"{self.command} prints {text!r}", lambda: text in self.output() or self.child.poll() is not None)
        if text not in self.output():
            raise self.failure()

    def wait_success(self) -> str:
        if self.child.wait(TIMEOUT_S) != 0:
            raise self.failure()
        return self.output()

    def interrupt(self) -> None:
        self.child.send_signal(signal.SIGINT)

    def stop(self, how: signal.Signals = signal.SIGKILL) -> None:
        self.child.send_signal(how)
        self.child.wait(TIMEOUT_S)


@dataclass
class Server:
    process: Process
    port: int

    def __post_init__(self) -> None:
        self.client: Any = Redis.from_url(url(self.port), protocol=2, socket_timeout=TIMEOUT_S)
        # The process id keeps a script from writing to another server that has the port.
        wait_until(
            f"port {self.port} is served",
            lambda: self.process.check_running() and self.client.info()["process_id"] == self.process.child.pid,
        )

    def status(self) -> dict[str, Any]:
        return dict(json.loads(self.client.execute_command("LARDER", "STATUS", "JSON")))


def wait_replicated(nodes: list[Server]) -> None:
    def is_ready(node: Server) -> bool:
        now = node.status()
        replicas = {len(partition["copies"]) for partition in now["partitions"]}
        return now["ready"] and not now["moves"] and replicas == {min(3, len(nodes))}

    wait_until("all replicas are in place", lambda: all(map(is_ready, nodes)))


def foremost_leader(nodes: list[Server]) -> Server:
    """The one of `nodes` that leads the most partitions."""
    leads = {node["client"]: node["leads"] for node in nodes[0].status()["nodes"]}
    return max(nodes, key=lambda node: leads[f"{HOST}:{node.port}"])


class Machine:
    def __init__(self, options: argparse.Namespace, directory: Path) -> None:
        self.options, self.directory = options, directory
        self.ports: list[int] = list(options.ports)
        self.processes: list[Process] = []

    def port(self) -> int:
        if not self.ports:
            raise SystemExit("--ports has too few ports; a node needs five")
        return self.ports.pop(0)

    def start(self, *command: object) -> Process:
        self.processes.append(Process([str(word) for word in command], Path(tempfile.mkdtemp(dir=self.directory))))
        return self.processes[-1]

    def server(self, *command: object) -> Server:
        port = self.port()
        return Server(self.start(*command, "--bind", HOST, "--port", port, "--save", ""), port)

    def larder(self, node: Server, *arguments: object) -> Process:
        return self.start(self.options.larder, *arguments, "--node", f"{HOST}:{node.port}")

    def add_node(self, nodes: list[Server], *flags: object) -> None:
        ports = [f"--{name}-port={self.port()}" for name in ("cluster", "replica", "peer", "http")]
        join = ["--join", f"{HOST}:{nodes[0].port}"] if nodes else []
        nodes.append(self.server(self.options.larder, "serve", "--data-dir", "data", *ports, *join, *flags))

    def cluster(self, count: int, *flags: object) -> list[Server]:
        nodes: list[Server] = []
        for _ in range(count):
            self.add_node(nodes, *flags)
        wait_replicated(nodes)
        return nodes


@contextmanager
def local_machine(options: argparse.Namespace) -> Iterator[Machine]:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    with tempfile.TemporaryDirectory() as directory:
        machine = Machine(options, Path(directory))
        try:
            yield machine
        finally:
            for process in reversed(machine.processes):
                process.stop()
