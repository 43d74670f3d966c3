"""RedisVL's semantic cache, message histories and router."""

import asyncio

import pytest
from embedding import PARAPHRASE, QUESTION, UNRELATED, distance, embed, embed_many
from redisvl.extensions.cache.llm import SemanticCache
from redisvl.extensions.message_history import MessageHistory, SemanticMessageHistory
from redisvl.extensions.router import Route, SemanticRouter
from redisvl.query.filter import Num, Tag
from redisvl.utils.vectorize import CustomVectorizer

VECTORIZER = CustomVectorizer(embed, embed_many)
FIELDS = [{"name": "tenant", "type": "tag"}, {"name": "year", "type": "numeric"}]


@pytest.fixture
def cache(url, name):
    return SemanticCache(name, 0.2, ttl=3600, vectorizer=VECTORIZER, filterable_fields=FIELDS, redis_url=url)


def responses(hits):
    return [hit["response"] for hit in hits]


def test_cache_answers_a_paraphrase(cache):
    cache.store(QUESTION, "Paris", metadata={"model": "small"})
    [hit] = cache.check(PARAPHRASE)
    assert (hit["response"], hit["metadata"]) == ("Paris", {"model": "small"})
    assert hit["vector_distance"] == pytest.approx(distance(QUESTION, PARAPHRASE), abs=1e-5)
    assert cache.check(UNRELATED) == []
    assert cache.check(PARAPHRASE, distance_threshold=0.01) == []


def test_cache_keeps_tenants_apart(cache):
    for year, tenant in enumerate(["ann@example.com", "big co-op"], 2020):
        cache.store(QUESTION, tenant, filters={"tenant": tenant, "year": year})
    for tenant in ["ann@example.com", "big co-op"]:
        assert responses(cache.check(PARAPHRASE, num_results=5, filter_expression=Tag("tenant") == tenant)) == [tenant]
    assert cache.check(QUESTION, filter_expression=(Tag("tenant") == "big co-op") & (Num("year") < 2021)) == []


def test_cache_renews_hits_and_skips_expired_entries(cache, client):
    nearest = cache.store(QUESTION, "nearest", ttl=600)
    cache.store(PARAPHRASE, "second")
    assert responses(cache.check(QUESTION)) == ["nearest"]
    assert client.ttl(nearest) > 600
    client.pexpire(nearest, 1)
    while client.exists(nearest):
        pass
    assert responses(cache.check(QUESTION)) == ["second"]


def test_cache_updates_drops_and_clears(cache):
    key = cache.store(QUESTION, "Lyon")
    cache.store(UNRELATED, "Six minutes")
    cache.update(key, response="Paris")
    assert responses(cache.check(QUESTION)) == ["Paris"]
    cache.drop(keys=[key])
    assert responses(cache.check(QUESTION) + cache.check(UNRELATED)) == ["Six minutes"]
    cache.clear()
    assert cache.check(UNRELATED) == []


def test_cache_is_opened_again(cache, url, name):
    cache.store(QUESTION, "Paris")
    again = SemanticCache(name, vectorizer=VECTORIZER, filterable_fields=FIELDS, redis_url=url)
    assert responses(again.check(QUESTION)) == ["Paris"]
    with pytest.raises(ValueError, match="schema does not match"):
        SemanticCache(name, vectorizer=VECTORIZER, redis_url=url)


def test_cache_with_asyncio(cache):
    async def job():
        await cache.astore(QUESTION, "Paris")
        hits = await asyncio.gather(cache.acheck(PARAPHRASE), cache.acheck(UNRELATED))
        await cache.adisconnect()
        return [responses(each) for each in hits]

    assert asyncio.run(job()) == [["Paris"], []]


def test_history_returns_recent_messages(url, name):
    history = MessageHistory(name, session_tag="ann", redis_url=url)
    for turn in range(3):
        history.store(f"q{turn}", f"a{turn}")
    history.store("other", "session", session_tag="bob")
    assert history.get_recent(top_k=3, as_text=True) == ["a1", "q2", "a2"]
    assert history.get_recent(as_text=True, role="user") == ["q0", "q1", "q2"]
    history.drop()
    assert history.count() == 5


def test_history_returns_relevant_messages(url, name):
    history = SemanticMessageHistory(name, vectorizer=VECTORIZER, redis_url=url)
    history.store(QUESTION, "Paris")
    history.store(UNRELATED, "Six minutes")
    assert history.get_relevant(PARAPHRASE, as_text=True) == [QUESTION]
    history.clear()
    assert history.messages == []


@pytest.fixture
def router(url, name):
    routes = [
        Route(name="geography", references=[QUESTION, "longest river"], distance_threshold=0.6),
        Route(name="cooking", references=[UNRELATED], distance_threshold=0.6),
    ]
    return SemanticRouter(name, routes, VECTORIZER, redis_url=url)


def test_router_picks_routes(router):
    match = router(PARAPHRASE)
    assert (match.name, match.distance) == ("geography", pytest.approx(distance(QUESTION, PARAPHRASE), abs=1e-5))
    assert router("quarterly tax return").name is None
    assert {match.name for match in router.route_many(QUESTION + UNRELATED, max_k=2)} == {"geography", "cooking"}


def test_router_is_edited(router):
    router.add_route_references("cooking", ["bake sourdough bread"])
    assert router("bake bread").name == "cooking"
    assert len(router.get_route_references("cooking")) == 2
    router.remove_route("cooking")
    assert router("bake bread").name is None
