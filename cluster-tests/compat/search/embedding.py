"""Embeddings without a model: the sum of a pseudo-random vector for each word. Texts that share words are close."""

import hashlib
import re

import numpy as np

DIMENSIONS = 256
QUESTION = "What is the capital of France?"
PARAPHRASE = "The capital of France is what, please?"
UNRELATED = "How long do eggs boil?"


def embed(text, **_):
    words = re.findall(r"\w+", text.lower()) or [""]
    total = sum(np.frombuffer(hashlib.shake_128(word.encode()).digest(DIMENSIONS), np.int8) + 0.5 for word in words)
    return (total / np.linalg.norm(total)).tolist()


def embed_many(texts, **_):
    return [embed(text) for text in texts]


def distance(one, other):
    return 1 - float(np.dot(embed(one), embed(other)))
