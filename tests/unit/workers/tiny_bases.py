"""Folders as Hugging Face has them, of tiny random models, to be a job's base."""

import string
from pathlib import Path

import torch
import transformers

from tests.unit.workers.tiny_generators import SIZES, add_tokenizer


def tiny_base(folder: Path, kind: str, dtype=torch.float32, max_shard_size="1GB", **other_sizes) -> Path:
    """``llama``: a generator with tied embeddings; ``bert``: a classifier for two other classes."""
    torch.manual_seed(1)
    sizes = SIZES | {"num_hidden_layers": 1, "initializer_range": 0.1} | other_sizes
    if kind == "llama":
        model = transformers.LlamaForCausalLM(transformers.LlamaConfig(**sizes, tie_word_embeddings=True))
    else:
        config = transformers.BertConfig(**sizes, id2label={0: "bad", 1: "good"})
        model = transformers.BertForSequenceClassification(config)
    model.to(dtype).save_pretrained(folder, max_shard_size=max_shard_size)
    if kind == "llama":
        add_tokenizer(folder)
    else:
        letters = [*string.ascii_lowercase, *(f"##{letter}" for letter in string.ascii_lowercase)]
        (folder / "vocab.txt").write_text("\n".join(["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *letters]))
    return folder
