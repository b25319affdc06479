"""The bytes that each token of a language model stands for, as the decoder of its tokenizer gives them.

Text is put together from bytes, because a character may be spread over several tokens and is sent as soon as it is
complete.
"""

import json
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from tokenizers import Tokenizer

_SHOWN: Final = (*range(33, 127), *range(161, 173), *range(174, 256))
_HIDDEN: Final = sorted(set(range(256)) - set(_SHOWN))
_BYTE_LEVEL: Final = {chr(byte): byte for byte in _SHOWN} | {
    chr(256 + index): byte for index, byte in enumerate(_HIDDEN)
}
"""GPT-2's characters for bytes: those that cannot be printed follow the 256th."""
_BYTE_TOKEN = re.compile(r"<0x([0-9A-Fa-f]{2})>")
_BY_TOKEN: Final = frozenset({"ByteLevel", "ByteFallback", "Replace", "Fuse", "Strip", "Metaspace", "WordPiece"})
"""Decoders with which a token's text does not depend on the tokens that follow."""


@dataclass(frozen=True, slots=True)
class Vocabulary:
    """What the tokens mean."""

    tokens: Sequence[bytes]
    special: Mapping[int, str]
    """Tokens that are no text. Added tokens without the mark ``special``, such as Qwen's ``<think>``, are text."""
    adds_blank: bool
    """Whether the first word of a text gets a blank that is no part of it, as in SentencePiece."""

    def content(self, token: int) -> bytes:
        """Return the bytes of a token, which may be a part of a character; none of a special token."""
        return b"" if token in self.special else self.spell(token)

    def spell(self, token: int) -> bytes:
        """Return the bytes of a token, also of a special one; none if only the model has the token."""
        return self.tokens[token] if token < len(self.tokens) else b""


def vocabulary_of(tokenizer: Tokenizer) -> Vocabulary:
    """Return the vocabulary of a tokenizer.

    Raises:
        ValueError: its decoder cannot work token by token.
    """
    decoder = tokenizer.decoder
    if decoder is None:
        raise ValueError("its decoder is none; give it one that turns tokens into text, such as decoders.ByteLevel()")
    kinds = _kinds(json.loads(decoder.__getstate__()))
    if others := kinds - _BY_TOKEN:
        raise ValueError(f"its decoder is {min(others)}")
    added = tokenizer.get_added_tokens_decoder()
    special = {token: added_token.content for token, added_token in added.items() if added_token.special}
    names = {token: name for name, token in tokenizer.get_vocab().items()}
    decode = _decoding(decoder, kinds)
    tokens = [decode(names.get(token, "")) for token in range(max(names) + 1)]
    for token, added_token in added.items():
        if added_token.special or "ByteLevel" in kinds:
            tokens[token] = added_token.content.encode()
    word = "a" if "WordPiece" in kinds else "▁a"
    return Vocabulary(tokens, special, decode(word) == b" a" and decoder.decode([word]) == "a")


def _kinds(decoder: Mapping[str, Any]) -> set[str]:
    if decoder["type"] != "Sequence":
        return {decoder["type"]}
    return {kind for step in decoder["decoders"] for kind in _kinds(step)}


def _decoding(decoder: Any, kinds: set[str]) -> Callable[[str], bytes]:
    def decode(name: str) -> bytes:
        if "ByteLevel" in kinds:
            try:
                return bytes(map(_BYTE_LEVEL.__getitem__, name))
            except KeyError:
                return name.encode()
        if "ByteFallback" in kinds and (byte := _BYTE_TOKEN.fullmatch(name)):
            return bytes.fromhex(byte[1])
        text: str = decoder.decode(["a", name])  # the first token would lose its blank
        return text[1:].encode() if name else b""

    return decode
