"""Computes sentence embeddings; similar sentences have a larger dot product."""

from pathlib import Path

import numpy as np
from tokenizers import Tokenizer

tokenizer = Tokenizer.from_str(Path(__file__).with_name("tokenizer.json").read_text())
tokenizer.enable_padding()
tokenizer.enable_truncation(256)


def answer(texts: list[str], models) -> list[list[float]]:
    rows = tokenizer.encode_batch(texts)
    mask = np.array([row.attention_mask for row in rows])
    words = models.minilm(input_ids=[row.ids for row in rows], attention_mask=mask, token_type_ids=mask * 0)[
        "last_hidden_state"
    ]
    means = (words * mask[..., None]).sum(1)
    return (means / np.linalg.norm(means, axis=1, keepdims=True)).tolist()
