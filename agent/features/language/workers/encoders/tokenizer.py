"""Turns texts into the tokens of an encoder, with Hugging Face's tokenizers."""

import json
from collections.abc import Mapping, Sequence
from functools import cached_property, partial
from typing import TypeVar

from tokenizers import Tokenizer, normalizers

from agent.features.language.logic.encoder_request import PROMPTS_NOTE, Text, Truncation, choose_prompt
from agent.features.language.logic.token_ids import TokenIdCheck, foreign_tokens
from agent.features.language.workers.encoders.encoder import EncoderSettings, Tokens
from agent.foundation.errors import UsageError
from agent.logic.serving.error_responses import PromptTooLong
from agent.workers.runtime.exceptions import LoadRefused

NOTE = "atoll.language.tokenizer"
"""Key of ``tokenizer.json`` in the file's metadata."""
CHARS_MAX = 1 << 18
"""Longer texts are refused or cut before they are tokenized, which would take seconds."""
QUERY_CHARS_MAX = 1 << 24
"""The limit for the query's length times the number of documents, because the query is tokenized with each document. It
is as much as a body can have.
"""
_Cut = TypeVar("_Cut", str, list[int], tuple[int, ...])


class EncoderTokenizer:
    """Texts become tokens as in sentence-transformers, but are cut only if the request asks for it."""

    def __init__(self, notes: Mapping[str, str], settings: EncoderSettings) -> None:
        """``notes``: the file's metadata.

        Raises:
            LoadRefused: the tokenizer is missing or malformed.
        """
        self._settings = settings
        try:
            self._tokenizer = Tokenizer.from_str(notes.get(NOTE, ""))
            named = json.loads(notes.get(PROMPTS_NOTE, "{}"))
            self._prompts: dict[str, str] = named.get("prompts", {})
        except Exception as error:  # noqa: BLE001 - the library raises no other
            raise LoadRefused("the model's tokenizer cannot be read", why=str(error)[:300]) from None
        self._tokenizer.no_truncation()
        self._tokenizer.no_padding()
        if settings.is_lowercase:  # not of the whole text, which would hide special tokens
            given = [self._tokenizer.normalizer] if self._tokenizer.normalizer else []
            self._tokenizer.normalizer = normalizers.Sequence([normalizers.Lowercase(), *given])
        self._size = self._tokenizer.get_vocab_size()
        skips = settings.skips_prompt or not named.get("is_pooled", True)
        prompts = filter(None, (settings.prompt, *self._prompts.values()))
        self._skipped = {prompt: self._length(prompt) for prompt in prompts if skips}
        """For each prefix, the number of first tokens that pooling leaves out."""

    def _length(self, prompt: str) -> int:
        ids = self._tokenizer.encode(prompt).ids
        last = self._tokenizer.get_added_tokens_decoder().get(ids[-1]) if ids else None
        return len(ids) - bool(last and last.special)

    def _prompt(self, name: str) -> str:
        if not self._prompts:
            raise UsageError(
                "this version of the model was stored without its prefixes",
                mend="push it again, or leave out input_type and prompt_name",
            )
        return choose_prompt(self._prompts, name)

    def texts(
        self, texts: Sequence[Text], cut: Truncation | None = None, prompt_name: str | None = None
    ) -> list[Tokens]:
        """Return the tokens of texts to be embedded; those that are given as tokens stay as they are.

        Raises:
            PromptTooLong: one has more tokens than the model takes.
            UsageError: a text has no tokens, or those of another model; or the model has no such prefix.
        """
        prompt = self._settings.prompt if prompt_name is None else self._prompt(prompt_name)
        if prompt_name and prompt and not all(isinstance(text, str) for text in texts):
            raise UsageError("a list of tokens cannot get a prefix", mend="send texts")
        names = (f"input[{index}]" if len(texts) > 1 else "input" for index in range(len(texts)))
        return [
            self._encoded(where, cut, prompt, text) if isinstance(text, str) else self._given(where, cut, text)
            for where, text in zip(names, texts, strict=True)
        ]

    def pairs(self, query: str, documents: Sequence[str], cut: Truncation | None = None) -> list[Tokens]:
        """Return the tokens of each document behind the query.

        Raises:
            PromptTooLong: a pair has more tokens than the model takes.
            UsageError: a pair has no tokens, or all together are too long.
        """
        prompt = self._settings.query_prompt
        if len(query) * len(documents) > QUERY_CHARS_MAX:
            raise UsageError(
                f"a query of {len(query)} characters is too long for {len(documents)} documents",
                mend="send fewer documents per request",
            )
        return [
            self._encoded(f"documents[{index}] with the query", cut, prompt, query, document)
            for index, document in enumerate(documents)
        ]

    @cached_property
    def _own_ids(self) -> TokenIdCheck:
        return TokenIdCheck(self._ids, partial(self._tokenizer.decode, skip_special_tokens=False))

    def _ids(self, text: str, *, has_marks: bool) -> list[int]:
        return list(self._tokenizer.encode(text, add_special_tokens=has_marks).ids)

    def _given(self, where: str, cut: Truncation | None, ids: tuple[int, ...]) -> Tokens:
        if max(ids) >= self._size:
            why = f"it has the token {max(ids)}, and the model's last one is {self._size - 1}"
            raise foreign_tokens(where, why)
        self._own_ids.check(where, ids)
        if cut is not None:
            ids = _kept(ids, min(cut.tokens_max, self._settings.context), cut)
        return self._checked(where, Tokens(ids, [0] * len(ids)))

    def _encoded(self, where: str, cut: Truncation | None, prompt: str, *texts: str) -> Tokens:
        if cut is not None:
            texts = tuple(_kept(text, CHARS_MAX, cut) for text in texts)
        elif (chars := sum(map(len, texts))) > CHARS_MAX:
            raise self._too_long(where, f"{chars} characters")
        given = prompt + texts[0] if len(texts) == 1 else (prompt + texts[0], texts[1])
        (found,) = self._tokenizer.encode_batch_fast([given])
        ids, types = found.ids, found.type_ids
        if cut is not None:  # not by the library, whose setting would apply to all threads
            places = self._places(found.sequence_ids, len(texts), prompt, cut)
            ids, types = [ids[at] for at in places], [types[at] for at in places]
        return self._checked(where, Tokens(ids, types, self._skipped.get(prompt, 0)))

    def _places(self, owners: Sequence[int | None], texts: int, prompt: str, cut: Truncation) -> list[int]:
        """Return the places of the tokens that are kept.

        ``owners`` says to which text each token belongs; None for a token that the tokenizer has added.
        """
        added, *own = ([at for at, owner in enumerate(owners) if owner == text] for text in (None, *range(texts)))
        if prompt:  # it stays, whichever end is cut
            length = len(self._tokenizer.encode(prompt.rstrip(), add_special_tokens=False))
            added, own[0] = added + own[0][:length], own[0][length:]
        most = min(cut.tokens_max, self._settings.context)
        room = most - len(added)
        if room < texts:
            raise UsageError(
                f"truncate_prompt_tokens is {most}, which leaves no room for text",
                why=f"the model adds {len(added)} tokens of its own",
            )
        lengths = [*map(min, map(len, own), cut.each_max)]
        for ids, length in zip(own, _longest_first(lengths, room), strict=True):
            added += _kept(ids, length, cut)
        return sorted(added)

    def _checked(self, where: str, tokens: Tokens) -> Tokens:
        if not tokens.ids:  # some tokenizers add none to an empty text
            raise UsageError(f"{where} is empty")
        if len(tokens.ids) > self._settings.context:
            raise self._too_long(where, f"{len(tokens.ids)} tokens")
        return tokens

    def _too_long(self, where: str, length: str) -> PromptTooLong:
        return PromptTooLong(
            f"{where} has {length}, and the model takes {self._settings.context} tokens",
            mend='split the text, or send "truncate": true',
        )


def _kept(whole: _Cut, length: int, cut: Truncation) -> _Cut:
    return whole[max(0, len(whole) - length) :] if cut.is_left else whole[:length]


def _longest_first(lengths: Sequence[int], room: int) -> Sequence[int]:
    """Return how many tokens one or two texts keep if the longer one is cut first, as in Hugging Face's tokenizers."""
    if len(lengths) == 1:
        return [min(lengths[0], room)]
    short = min(*lengths, room // 2)
    long = min(max(lengths), room - short)
    return [long, short] if lengths[0] > lengths[1] else [short, long]
