"""Tells whether token ids in a request for embeddings can be the model's own.

LangChain sends the ids of OpenAI's tokenizer by default. Most of them exist in any vocabulary, where they mean other
words.
"""

from collections.abc import Callable, Sequence
from typing import Final, Protocol

from agent.foundation.errors import UsageError

_SAMPLE: Final = "a"


class Encode(Protocol):
    """The model's tokenizer."""

    def __call__(self, text: str, *, has_marks: bool) -> list[int]:
        """Return the ids of a text; ``has_marks``: with the special tokens that the model expects around it."""


class TokenIdCheck:
    """Accepts only ids that the model's tokenizer would produce for some text."""

    def __init__(self, encode: Encode, decode: Callable[[Sequence[int]], str]) -> None:
        """``decode``: returns the text of ids, with special tokens."""
        self._encode, self._decode = encode, decode
        bare, marked = encode(_SAMPLE, has_marks=False), encode(_SAMPLE, has_marks=True)
        at = next((at for at in range(len(marked)) if marked[at : at + len(bare)] == bare), 0)
        self._first, self._last = marked[:at], marked[at + len(bare) :]

    def check(self, where: str, ids: Sequence[int]) -> None:
        """Raise ``UsageError`` if the ids are from another tokenizer. ``where`` is their place in the request."""
        first, last, given = self._first, self._last, [*ids]
        inner = given[len(first) : len(given) - len(last)]
        if given != [*first, *inner, *last]:
            ends = {"begin": first, "end": last}
            told = " and ".join(f"{end} with {marks}" for end, marks in ends.items() if marks)
            raise foreign_tokens(where, f"the model's own {told}")
        if first and last:  # no foreign text has both by chance
            return
        text = self._decode(inner)
        # SentencePiece puts a blank before a text, which not every decoder removes.
        if all(self._encode(variant, has_marks=False) != inner for variant in {text, text.removeprefix(" ")}):
            raise foreign_tokens(where, "the model's tokenizer would divide their text differently")


def foreign_tokens(where: str, why: str) -> UsageError:
    """Return the error for ids that are not the model's."""
    return UsageError(
        f"{where} has the token ids of another model",
        why=why,
        mend="send texts; LangChain does with OpenAIEmbeddings(check_embedding_ctx_length=False)",
    )
