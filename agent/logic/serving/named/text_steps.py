"""Prepares a text for a converted vectorizer of scikit-learn. ONNX has no exact operators for these steps."""

import re
import unicodedata
from collections.abc import Callable, Mapping, Sequence
from typing import Final

TEXT_CHARS_MAX: Final = 1_000_000
"""Characters that the gateway prepares for a request. It answers nobody else meanwhile."""


def _without_accents(text: str) -> str:
    text = unicodedata.normalize("NFKD", text)
    return text.translate({ord(char): None for char in {*text} if unicodedata.combining(char)})


TEXT_STEPS: Final[Mapping[str, Callable[[str], str]]] = {
    "lowercase": str.lower,
    # The values of strip_accents:
    "unicode": _without_accents,
    "ascii": lambda text: unicodedata.normalize("NFKD", text).encode("ascii", "ignore").decode(),
    # The values of analyzer. With char_wb, an n-gram across words has two blanks in a row, so no vocabulary has it.
    "word": str,
    "char": lambda text: re.sub(r"\s\s+", " ", text),
    "char_wb": lambda text: "".join(f" {word} " for word in text.split()),
}


def prepared_text(text: str, steps: Sequence[str]) -> str:
    """Apply these ``TEXT_STEPS``."""
    for step in steps:
        text = TEXT_STEPS[step](text)
    return text
