"""Turns the documentation that comes with Python into a tokenizer and rows of tokens."""

import ast
import random
import sysconfig
import warnings
from pathlib import Path
from pydoc_data.topics import topics

import numpy as np
from tokenizers import ByteLevelBPETokenizer
from transformers import PreTrainedTokenizerFast

END = "<|end|>"
NOT_DOCUMENTATION = {"test", "tests", "site-packages", "dist-packages"}
VALIDATION_ROWS = 256


def documents():
    """Return the paragraphs of the language reference and the docstrings of the standard library, each once."""
    texts = [paragraph for topic in topics.values() for paragraph in topic.split("\n\n")]
    library = Path(sysconfig.get_path("stdlib"))
    for file in sorted(library.rglob("*.py")):
        if NOT_DOCUMENTATION.isdisjoint(file.relative_to(library).parts):
            with warnings.catch_warnings(action="ignore"):
                nodes = ast.walk(ast.parse(file.read_bytes()))
            documented = (node for node in nodes if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef))
            texts += filter(None, map(ast.get_docstring, documented))
    unique = sorted({" ".join(text.split()) for text in texts} - {""})
    random.Random(0).shuffle(unique)  # noqa: S311 - no secret
    return unique


def write(corpus, model, config, rows_max=None):
    """Write train/ and val/ into the folder `corpus`, and the tokenizer into the folder `model`."""
    texts = documents()
    held_out = len(texts) // 20  # whole documents, which the tokenizer does not see either
    parts = {"train": (texts[held_out:], rows_max), "val": (texts[:held_out], VALIDATION_ROWS)}
    learner = ByteLevelBPETokenizer()
    learner.train_from_iterator(texts[held_out:], config.vocab_size, show_progress=False, special_tokens=[END])
    learner.save(str(model / "tokenizer.json"))
    tokenizer = PreTrainedTokenizerFast(tokenizer_file=str(model / "tokenizer.json"), eos_token=END)
    tokenizer.save_pretrained(model)
    width = config.max_position_embeddings + 1  # the last token is only predicted
    for role, (part, most) in parts.items():
        tokens = np.concatenate(tokenizer([text + END for text in part])["input_ids"]).astype(np.uint16)
        (corpus / role).mkdir(parents=True)
        np.save(corpus / role / "tokens.npy", tokens[: len(tokens) // width * width].reshape(-1, width)[:most])
