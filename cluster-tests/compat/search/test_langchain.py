"""LangChain's semantic cache, chat history and vector store."""

import pytest
from embedding import PARAPHRASE, QUESTION, UNRELATED, distance, embed, embed_many
from langchain_core.embeddings import Embeddings
from langchain_core.language_models import FakeListLLM
from langchain_redis import RedisChatMessageHistory, RedisSemanticCache, RedisVectorStore
from redisvl.query.filter import Tag


class Words(Embeddings):
    embed_query = staticmethod(embed)
    embed_documents = staticmethod(embed_many)


def test_cache_spares_the_model(url, name):
    cache = RedisSemanticCache(Words(), url, name=name, prefix=name)
    model = FakeListLLM(responses=["first", "second", "third"], cache=cache)
    assert [model.invoke(prompt) for prompt in (QUESTION, PARAPHRASE, UNRELATED)] == ["first", "first", "second"]
    cache.clear()
    assert model.invoke(QUESTION) == "third"


@pytest.fixture
def histories(client, url, name):
    options = {"key_prefix": f"{name}:", "index_name": name, "redis_client": client}
    # The library cannot read the definition of an existing index in RESP3, where it is a map.
    options["overwrite_index"] = "protocol=3" in url
    histories = [RedisChatMessageHistory(user, **options) for user in ("user-1", "user-2")]
    for history in histories:
        history.add_user_message(UNRELATED)
        history.add_ai_message("Six minutes")
    return histories


def test_history_keeps_order_and_sessions(histories):
    assert [(it.type, it.content) for it in histories[0].messages] == [("human", UNRELATED), ("ai", "Six minutes")]
    histories[0].clear()
    assert [len(history) for history in histories] == [0, 2]


def test_history_is_searched(histories):
    assert [message["content"] for message in histories[0].search_messages("boiling")] == [UNRELATED]


@pytest.fixture(params=["hash", "json"])
def store(request, url, name):
    fields = [{"name": "topic", "type": "tag"}]
    store = RedisVectorStore(
        Words(), index_name=name, redis_url=url, storage_type=request.param, metadata_schema=fields
    )
    topics = [{"topic": topic} for topic in ("maps", "maps", "food")]
    store.add_texts([QUESTION, PARAPHRASE, UNRELATED], topics, keys=["a", "b", "c"])
    return store


def texts(documents):
    return [document.page_content for document in documents]


def test_store_finds_similar_documents(store):
    documents, scores = zip(*store.similarity_search_with_score(QUESTION, k=2))
    assert texts(documents) == [QUESTION, PARAPHRASE]
    assert scores == pytest.approx([0, distance(QUESTION, PARAPHRASE)], abs=1e-5)
    [document] = store.similarity_search(QUESTION, filter=Tag("topic") == "food")
    assert (document.page_content, document.metadata["topic"]) == (UNRELATED, "food")


def test_store_retrieves_diverse_documents(store):
    retriever = store.as_retriever(search_type="mmr", search_kwargs={"k": 2, "lambda_mult": 0.1})
    assert texts(retriever.invoke(QUESTION)) == [QUESTION, UNRELATED]


def test_store_deletes_documents(store):
    assert store.delete(["a"])
    assert texts(store.similarity_search(QUESTION)) == [PARAPHRASE, UNRELATED]
