"""Converts scikit-learn's text vectorizers.

skl2onnx splits words at letters that are not ASCII, and leaves stop words inside n-grams.
"""

import re
from typing import Any, Final

import numpy as np
from onnx import TensorProto

from agent.features.tables.workers.columns import INPUT
from agent.features.tables.workers.graph import ML, Feature, Graph, Table
from agent.foundation.errors import UsageError

_REPEAT: Final = r"(?:\+|\{[1-9],\})"
_WORDS: Final = re.compile(rf"(?:\\b)?((?:\\w)+{_REPEAT})(?:\\b)?|(\[\^?[^\\\[\]]+\]{_REPEAT})")
"""The token patterns that have an exact translation for RE2, which ONNX Runtime uses."""
_PADDED_WORD_MIN: Final = 3
"""char_wb counts a word that is shorter than all n-grams as a whole. No word is shorter than this with its blanks."""


def add_word_counts(graph: Graph, table: Table, step: Any) -> Table:
    """Add a ``CountVectorizer``, or the counting of a ``TfidfVectorizer``."""
    name = type(step).__name__
    column = table.features[0].column
    if column is None or not table.features[0].is_raw or step.input != "content":
        raise UsageError(f"a {name} must be the first step that reads its column of texts")
    if any(map(callable, (step.analyzer, step.tokenizer, step.preprocessor, step.strip_accents))):
        raise UsageError(f"a {name} with your own function is not supported")
    if step.analyzer == "char_wb" and step.ngram_range[0] > _PADDED_WORD_MIN:
        raise UsageError(f"the ngram_range of char_wb must begin at {_PADDED_WORD_MIN} or lower")
    vocabulary = step.get_feature_names_out()
    column.words += [*vocabulary, *sorted(step.get_stop_words() or ())]
    column.dtype = object
    column.is_read = True
    texts = graph.text_input(
        column, (*filter(None, (step.lowercase and "lowercase", step.strip_accents, step.analyzer)),)
    )
    row = Graph()  # row by row, since a batch would be padded to its longest text
    places = _places(row, _ngrams(row, _tokens(row, step), step), vocabulary)
    ones = row.add("Expand", 1.0, row.add("Shape", places))
    counts = row.add("ScatterElements", np.zeros(len(vocabulary) + 1), places, ones, reduction="add")
    body = row.as_body(texts, row.add("Slice", counts, [1], [len(vocabulary) + 1]), len(vocabulary))
    counts = graph.add("Scan", texts, body=body, num_scan_inputs=1)
    return Table(graph.add("Sign", counts) if step.binary else counts, [Feature()] * len(vocabulary))


def weighted(graph: Graph, table: Table, step: Any) -> Table:
    """Add a ``TfidfTransformer``, or the weighting of a ``TfidfVectorizer``."""
    tensor = table.read()
    if step.sublinear_tf:
        tensor = graph.add(
            "Where", graph.add("Equal", tensor, 0.0), 0.0, graph.add("Add", graph.add("Log", tensor), 1.0)
        )
    if step.use_idf:
        tensor = graph.add("Mul", tensor, step.idf_.astype(float))
    if step.norm:
        tensor = graph.add("LpNormalization", tensor, axis=1, p=int(step.norm[1]))
    return Table(tensor, [Feature()] * len(table.features))


def _tokens(row: Graph, step: Any) -> str:
    options: dict[str, Any] = {"domain": "com.microsoft", "mark": 0, "mincharnum": 1, "pad_value": "#"}
    if step.analyzer != "word":
        return row.add("Squeeze", row.add("Tokenizer", INPUT, separators=[""], **options), [0])
    if not (found := _WORDS.fullmatch(step.token_pattern.removeprefix("(?u)"))):
        why = r"only runs of \w or of listed characters are, such as \b\w+\b and [a-z]{2,}"
        raise UsageError(f"the token_pattern {step.token_pattern} is not supported", why=why)
    pattern = found[2] or found[1].replace(r"\w", r"[\p{L}\p{N}_]")
    tokens = row.add("Squeeze", row.add("Tokenizer", INPUT, tokenexp=pattern, **options), [0])
    if stop_words := sorted(step.get_stop_words() or ()):
        is_stop_word = row.cast(_places(row, tokens, stop_words), TensorProto.BOOL)
        tokens = row.add("Compress", tokens, row.add("Not", is_stop_word), axis=0)
    return tokens


def _ngrams(row: Graph, tokens: str, step: Any) -> str:
    (shortest, longest) = step.ngram_range
    by_length = [tokens]
    following = row.add("StringConcat", np.array(" ", object), tokens) if step.analyzer == "word" else tokens
    for length in range(1, longest):
        ends = row.add("Slice", following, [length], [np.iinfo(np.int64).max])
        by_length.append(row.add("StringConcat", row.add("Slice", by_length[-1], [0], [-1]), ends))
    return row.add("Concat", *by_length[shortest - 1 :], axis=0)


def _places(row: Graph, tokens: str, words: Any) -> str:
    """Return each token's place among the words, counted from 1; other tokens get 0."""
    places = range(1, len(words) + 1)
    return row.add("LabelEncoder", tokens, domain=ML, keys_strings=[*words], values_int64s=places, default_int64=0)
