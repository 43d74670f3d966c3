"""Computes the sentence embeddings that search_bench.py uses, as rows of 384 little-endian float32.

The texts are definitions from WordNet 3.0, Copyright 2006 by Princeton University (Debian: wordnet-base).
The model is all-MiniLM-L6-v2. An interrupted run continues where it stopped.

    pip install -r requirements.txt
"""

# mypy: disable-error-code="import-not-found"
from __future__ import annotations

import argparse
import random
from pathlib import Path

import numpy as np
from huggingface_hub import hf_hub_download
from onnxruntime import InferenceSession, SessionOptions
from tokenizers import Tokenizer

MODEL = "Xenova/all-MiniLM-L6-v2"
DIMENSIONS = 384
TEXTS_PER_WRITE = 4096
TEXTS_PER_BATCH = 32


def definitions(wordnet: Path, count: int) -> list[str]:
    """The shortest distinct definitions, in a fixed random order."""
    lines = [line for path in wordnet.glob("data.*") for line in path.read_text().splitlines() if " | " in line]
    distinct = {line.split(" | ")[1].split(";")[0].strip() for line in lines}
    if len(distinct) < count:
        raise SystemExit(f"{wordnet} has only {len(distinct)} definitions")
    texts = sorted(distinct, key=lambda text: (len(text), text))[:count]
    random.Random(0).shuffle(texts)
    return texts


class Model:
    def __init__(self) -> None:
        self.tokenizer = Tokenizer.from_file(hf_hub_download(MODEL, "tokenizer.json"))
        self.tokenizer.no_padding()
        options = SessionOptions()
        options.add_session_config_entry("session.intra_op.allow_spinning", "0")
        self.session = InferenceSession(hf_hub_download(MODEL, "onnx/model_quantized.onnx"), options)

    def embed(self, texts: list[str]) -> bytes:
        tokens = [encoding.ids for encoding in self.tokenizer.encode_batch(texts)]
        vectors = np.zeros((len(texts), DIMENSIONS), "<f4")
        # Texts of one length need no padding.
        for length in set(map(len, tokens)):
            rows = [row for row, ids in enumerate(tokens) if len(ids) == length]
            for start in range(0, len(rows), TEXTS_PER_BATCH):
                batch = rows[start : start + TEXTS_PER_BATCH]
                ids = np.array([tokens[row] for row in batch], np.int64)
                inputs = {"input_ids": ids, "attention_mask": np.ones_like(ids), "token_type_ids": np.zeros_like(ids)}
                vectors[batch] = self.session.run(None, inputs)[0].mean(axis=1)
        vectors /= np.linalg.norm(vectors, axis=1, keepdims=True)
        return bytes(vectors.tobytes())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("output", type=Path)
    parser.add_argument("--wordnet", type=Path, default="/usr/share/wordnet", help="default: %(default)s")
    parser.add_argument("--count", type=int, default=100_200, help="default: %(default)s")
    options = parser.parse_args()
    texts, model = definitions(options.wordnet, options.count), Model()
    with open(options.output, "ab") as output:
        done = output.tell() // (4 * DIMENSIONS)
        output.truncate(done * 4 * DIMENSIONS)
        for start in range(done, len(texts), TEXTS_PER_WRITE):
            output.write(model.embed(texts[start : start + TEXTS_PER_WRITE]))


if __name__ == "__main__":
    main()
