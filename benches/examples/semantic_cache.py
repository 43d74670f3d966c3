"""Runs RedisVL's semantic cache and a LangGraph agent on three nodes, adds two nodes, and kills one.

Every answer is compared with a brute-force search of what the script has stored. The embeddings are synthetic: texts
on one topic are close. Needs `pip install -r requirements.txt`.
"""

# mypy: disable-error-code="import-not-found"

from __future__ import annotations

import random
import time
import zlib
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import TypedDict

import numpy as np
from langgraph.checkpoint.redis import RedisSaver
from langgraph.graph import START, StateGraph
from langgraph.store.redis import RedisStore
from redis import Redis
from redisvl.extensions.cache.llm import SemanticCache
from redisvl.query import CountQuery
from redisvl.utils.vectorize import CustomVectorizer
from servers import (
    TIMEOUT_S,
    argument_parser,
    at_least,
    foremost_leader,
    local_machine,
    url,
    wait_replicated,
    wait_until,
)

DIMENSIONS = 384
NEAREST = 3
THRESHOLD = 0.2
TOLERANCE = 1e-5
TOPICS = 500
USERS = ["ann", "bob", "eve"]


def embed(text: str) -> list[float]:
    topic, wording = (np.random.default_rng(zlib.crc32(part.encode())) for part in (text.split(":")[0], text))
    vector = 2 * topic.normal(size=DIMENSIONS) + wording.normal(size=DIMENSIONS)
    return list(map(float, vector / np.linalg.norm(vector)))


def new_question() -> str:
    return f"topic {random.randrange(TOPICS)}: wording {random.getrandbits(64)}"


def require(condition: bool, otherwise: str) -> None:
    if not condition:
        raise SystemExit(f"wrong answer: {otherwise}")


class BruteForce:
    def __init__(self) -> None:
        self.texts: list[str] = []
        self.vectors = np.empty((0, DIMENSIONS))

    def add(self, text: str) -> None:
        self.texts.append(text)
        self.vectors = np.vstack([self.vectors, embed(text)])

    def check(self, question: str, found: list[tuple[str, float]], radius: float) -> None:
        """Requires the nearest texts within the radius, each once. Rounding may decide between equal distances."""
        distances = dict(zip(self.texts, 1 - self.vectors @ embed(question)))
        nearest = sorted(distances.values())[:NEAREST]
        least, most = (sum(it <= radius + margin for it in nearest) for margin in (-TOLERANCE, TOLERANCE))
        problem = f"{found} for {question!r}, whose nearest distances are {nearest}"
        require(least <= len(dict(found)) == len(found) <= most, problem)
        for (text, reported), expected in zip(found, nearest):
            require(max(abs(distances[text] - expected), abs(reported - expected)) < TOLERANCE, problem)


class State(TypedDict, total=False):
    user: str
    question: str
    turns: int


class Agent:
    """In each turn it looks for a cached answer, recalls the user's similar questions, and remembers the new one."""

    def __init__(self, port: int) -> None:
        client = Redis.from_url(url(port), socket_timeout=TIMEOUT_S)
        self.cache = SemanticCache("answers", THRESHOLD, vectorizer=CustomVectorizer(embed), redis_client=client)
        index = {"dims": DIMENSIONS, "embed": lambda texts: list(map(embed, texts)), "fields": ["text"]}
        self.store, saver = RedisStore(client, index=index), RedisSaver(redis_client=client)
        self.store.setup()
        saver.setup()
        graph = StateGraph(State).add_sequence([self.answer, self.remember]).add_edge(START, "answer")
        self.graph = graph.compile(saver)
        self.cached, self.memories = BruteForce(), {user: BruteForce() for user in USERS}
        self.hits = 0

    def cache_answer(self, question: str) -> None:
        self.cache.store(question, question.upper())
        self.cached.add(question)

    def answer(self, state: State) -> None:
        question = state["question"]
        hits = self.cache.check(question, num_results=NEAREST)
        self.cached.check(question, [(it["response"].lower(), it["vector_distance"]) for it in hits], THRESHOLD)
        if hits:
            self.hits += 1
        else:
            self.cache_answer(question)
        count = self.cache.index.query(CountQuery())
        require(count == len(self.cached.texts), f"{count} entries of {len(self.cached.texts)}")

    def remember(self, state: State) -> State:
        user, question, turns = state["user"], state["question"], state.get("turns", 0)
        memories = self.memories[user]
        require(turns == len(memories.texts), f"the checkpoint of turn {turns} in turn {len(memories.texts)}")
        items = self.store.search((user,), query=question, limit=NEAREST)
        memories.check(question, [(item.value["text"], 1 - item.score) for item in items], radius=2)
        self.store.put((user,), f"turn{turns}", {"text": question})
        memories.add(question)
        return {"turns": turns + 1}

    def work_during(self, phase: str, change: Callable[[], object], turns: int) -> None:
        self.hits = 0
        seconds: list[float] = []
        with ThreadPoolExecutor() as pool:
            changing = pool.submit(change)
            while len(seconds) < turns or not changing.done():
                user, start = random.choice(USERS), time.monotonic()
                self.graph.invoke({"user": user, "question": new_question()}, {"configurable": {"thread_id": user}})
                seconds.append(time.monotonic() - start)
            changing.result()
        print(f"| {phase} | {len(seconds)} | {self.hits} | {max(seconds):.2f} s |", flush=True)


def main() -> None:
    parser = argument_parser(__doc__, needs_redis=False)
    parser.add_argument("--turns", type=at_least(1), default=100, help="the least in a phase (default: %(default)s)")
    options = parser.parse_args()
    with local_machine(options) as machine:
        nodes = machine.cluster(3)
        agent = Agent(nodes[0].port)
        for _ in range(TOPICS):
            agent.cache_answer(new_question())

        def grow() -> None:
            machine.add_node(nodes)
            machine.add_node(nodes)
            wait_until("all nodes lead partitions", lambda: all(it["leads"] for it in nodes[-1].status()["nodes"]))
            wait_replicated(nodes)

        print("| Phase | Turns | Cache hits | Slowest turn |\n|-|-|-|-|")
        agent.work_during("three nodes", lambda: None, options.turns)
        agent.work_during("two nodes join", grow, options.turns)
        agent.work_during("a node is killed", foremost_leader(nodes[1:]).process.stop, options.turns)
    print("Every answer equals that of brute force.")


if __name__ == "__main__":
    main()
