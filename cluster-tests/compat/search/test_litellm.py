"""LiteLLM's semantic cache, with mock completions and a local provider of embeddings."""

import asyncio
import time

import pytest
from embedding import PARAPHRASE, QUESTION, UNRELATED, embed


@pytest.fixture
def litellm(url, name):
    # The import takes seconds, which a run of other jobs is spared.
    import litellm

    class Words(litellm.CustomLLM):
        def embedding(self, input, **_):
            text = input if isinstance(input, str) else input[0]
            return litellm.EmbeddingResponse(data=[{"object": "embedding", "index": 0, "embedding": embed(text)}])

        async def aembedding(self, input, **_):
            return self.embedding(input)

    litellm.disable_hf_tokenizer_download = True
    litellm.custom_provider_map = [{"provider": "words", "custom_handler": Words()}]
    litellm.cache = litellm.Cache(
        type="redis-semantic",
        redis_url=url,
        similarity_threshold=0.8,
        redis_semantic_cache_embedding_model="words/sum",
        redis_semantic_cache_index_name=name,
    )
    yield litellm
    litellm.cache = None


def request(prompt, answer, model="words/large"):
    return {"model": model, "messages": [{"role": "user", "content": prompt}], "mock_response": answer}


def text(response):
    return response.choices[0].message.content


def wait_stored(client, name):
    deadline = time.monotonic() + 60
    while not client.keys(f"{name}:*"):
        assert time.monotonic() < deadline, "the answer is not stored"
        time.sleep(0.01)


def test_completion_is_cached_for_its_model(litellm, client, name):
    litellm.completion(**request(QUESTION, "Paris"))
    wait_stored(client, name)
    assert text(litellm.completion(**request(PARAPHRASE, "miss"))) == "Paris"
    assert text(litellm.completion(**request(UNRELATED, "miss"))) == "miss"
    assert text(litellm.completion(**request(QUESTION, "miss", "words/small"))) == "miss"


def test_completion_with_asyncio(litellm, client, name):
    async def job():
        await litellm.acompletion(**request(QUESTION, "Paris"))
        await asyncio.to_thread(wait_stored, client, name)
        assert text(await litellm.acompletion(**request(PARAPHRASE, "miss"))) == "Paris"

    asyncio.run(job())
