"""LangGraph's savers and store."""

import asyncio
import operator
from typing import Annotated, TypedDict

import pytest
from embedding import DIMENSIONS, PARAPHRASE, QUESTION, UNRELATED, distance, embed_many
from langgraph.checkpoint.redis import AsyncRedisSaver, AsyncShallowRedisSaver, RedisSaver, ShallowRedisSaver
from langgraph.graph import START, StateGraph
from langgraph.store.redis import AsyncRedisStore, RedisStore
from langgraph.types import Command, interrupt


class State(TypedDict):
    said: Annotated[list, operator.add]


def reply(state):
    last = state["said"][-1]
    return {"said": [interrupt("sure?") if last == "pay" else last.upper()]}


def agent(saver):
    return StateGraph(State).add_node(reply).add_edge(START, "reply").compile(saver)


def open_saver(kind, url, name):
    return kind.from_conn_string(url, checkpoint_prefix=name, checkpoint_write_prefix=f"writes_{name}")


def open_store(kind, url, name):
    index = {"dims": DIMENSIONS, "embed": embed_many, "fields": ["text"]}
    return kind.from_conn_string(url, index=index, store_prefix=name, vector_prefix=f"vectors_{name}")


@pytest.fixture
def thread(name):
    return {"configurable": {"thread_id": f"{name}-1"}}


@pytest.fixture
def graph(request, url, name, thread):
    with open_saver(getattr(request, "param", RedisSaver), url, name) as saver:
        saver.setup()
        graph = agent(saver)
        for word in "ab":
            graph.invoke({"said": [word]}, thread)
        yield graph


@pytest.mark.parametrize("graph", [RedisSaver, ShallowRedisSaver], indirect=True)
def test_saver_resumes_after_an_interrupt(graph, thread):
    assert graph.invoke({"said": ["pay"]}, thread)["__interrupt__"][0].value == "sure?"
    assert graph.get_state(thread).next == ("reply",)
    assert graph.invoke(Command(resume="paid"), thread)["said"] == [*"aAbB", "pay", "paid"]


def test_saver_lists_and_forks_history(graph, thread):
    history = {state.metadata["step"]: state for state in graph.get_state_history(thread)}
    assert list(history) == [4, 3, 2, 1, 0, -1]
    assert [it.metadata["step"] for it in graph.get_state_history(thread, filter={"source": "input"})] == [2, -1]
    assert graph.invoke({"said": ["c"]}, history[1].config)["said"] == [*"aAcC"]


def test_saver_prunes_and_deletes_a_thread(graph, thread):
    graph.checkpointer.prune([thread["configurable"]["thread_id"]])
    assert [state.values["said"] for state in graph.get_state_history(thread)] == [[*"aAbB"]]
    graph.checkpointer.delete_thread(thread["configurable"]["thread_id"])
    assert list(graph.get_state_history(thread)) == []


@pytest.mark.parametrize(("kind", "kept"), [(AsyncRedisSaver, 6), (AsyncShallowRedisSaver, 1)])
def test_saver_with_asyncio(kind, kept, url, name, thread):
    async def job():
        async with open_saver(kind, url, name) as saver:
            await saver.asetup()
            await agent(saver).ainvoke({"said": ["a"]}, thread)
            assert (await agent(saver).ainvoke({"said": ["b"]}, thread))["said"] == [*"aAbB"]
            assert len([checkpoint async for checkpoint in saver.alist(thread)]) == kept

    asyncio.run(job())


ANN, BOB = ("users", "ann-1"), ("users", "bob")


@pytest.fixture
def store(url, name):
    with open_store(RedisStore, url, name) as store:
        store.setup()
        store.put(ANN, "trip", {"text": QUESTION, "year": 2020})
        store.put(ANN, "meal", {"text": UNRELATED, "year": 2021})
        store.put(BOB, "trip", {"text": PARAPHRASE, "year": 2021})
        yield store


def test_store_replaces_and_deletes(store):
    store.put(ANN, "trip", {"text": "Rome"})
    assert store.get(ANN, "trip").value == {"text": "Rome"}
    store.delete(ANN, "trip")
    assert store.get(ANN, "trip") is None
    assert store.get(BOB, "trip").value["text"] == PARAPHRASE


def test_store_lists_and_filters(store):
    assert sorted(store.list_namespaces()) == [ANN, BOB]
    assert sorted(item.key for item in store.search(ANN)) == ["meal", "trip"]
    found = store.search(("users",), filter={"year": 2021})
    assert sorted((item.namespace, item.key) for item in found) == [(ANN, "meal"), (BOB, "trip")]


def test_store_recalls_by_meaning(store):
    [item] = store.search(ANN, query=PARAPHRASE, limit=1)
    assert (item.key, item.score) == ("trip", pytest.approx(1 - distance(QUESTION, PARAPHRASE), abs=1e-5))
    assert [item.namespace for item in store.search(("users",), query=PARAPHRASE, limit=2)] == [BOB, ANN]


def test_store_with_asyncio(url, name, monkeypatch):
    # Since 0.28, this check in RedisVL fails the store's constructor, before it sends a command.
    monkeypatch.setattr("redisvl.index.SearchIndex._reject_wrong_client_flavour", lambda *_: None, raising=False)

    async def job():
        async with open_store(AsyncRedisStore, url, name) as store:
            await store.setup()
            await store.aput(ANN, "trip", {"text": QUESTION})
            await store.aput(ANN, "meal", {"text": UNRELATED})
            assert [item.key for item in await store.asearch(ANN, query=PARAPHRASE)] == ["trip", "meal"]

    asyncio.run(job())
