"""Confines answers to a JSON schema, and calls of functions to theirs, with llguidance."""

import json
import re
from collections.abc import Callable, Sequence
from itertools import count
from typing import Any, Final

import llguidance
import numpy as np
from tokenizers import Tokenizer

from agent.features.language.logic.text_request import TextRequest
from agent.features.language.workers.generation.json_schema_integer_bounds import bounded
from agent.features.language.workers.generation.token_sampling import Scores
from agent.features.language.workers.generation.tool_call_format import CallFormat, confined, grammar_of
from agent.features.language.workers.generation.vocabulary import Vocabulary
from agent.foundation.errors import UsageError

BLANKS: Final = r"[ \n]{1,40}"
"""Blanks in an answer by a JSON schema. They have a limit because weak models write nothing else for ever."""
LEXER_FUEL: Final = 10_000_000
"""Work for the patterns of a grammar. llguidance's default ends at 500 whole numbers, which a list of tools may have.
"""
_POSITION = re.compile(r"^at \d+\(\d+\): ")
"""The position that an error gives. It refers to our grammar, which the client has not seen."""

Advance = Callable[[int, int], bytes]
"""Takes the number of an answer and its next token; returns a bit for each token that may follow, or none at the end.
"""


class Grammar:
    """Excludes the tokens that would violate a grammar."""

    def __init__(self, mask: bytes, advance: Advance) -> None:
        """``mask``: a bit for each token that may come first."""
        self.mask, self.advance = mask, advance
        self._answer, self._numbers = 0, count(1)

    def copy(self) -> "Grammar":
        """Return a copy for another answer; call it before the first token."""
        found = Grammar(self.mask, self.advance)
        found._answer, found._numbers = next(self._numbers), self._numbers
        return found

    def exclude(self, scores: Scores) -> Scores:
        """Return the scores, those of impossible tokens as minus infinity."""
        mask = np.frombuffer(self.mask, np.uint8)
        is_possible = np.unpackbits(mask, bitorder="little", count=len(scores)).astype(bool)
        return np.where(is_possible, scores, np.float32(-np.inf))

    def take(self, token: int) -> bool:
        """Note the chosen token; return whether the answer is complete.

        Raises:
            UsageError: nothing can follow.
        """
        self.mask = self.advance(self._answer, token)
        return not self.mask


class Grammars:
    """Compiles the grammars of one model."""

    def __init__(self, tokenizer: Tokenizer, vocabulary: Vocabulary, eos: Sequence[int]) -> None:
        """``eos``: the tokens that end an answer."""
        self._tokenizer, self._vocabulary = tokenizer, vocabulary
        self._special = {text: token for token, text in vocabulary.special.items()}
        # Given tokenizer.json, llguidance would take every added token like <this> for a special one.
        self.tokens, self.special_token_ids = vocabulary.tokens, [*vocabulary.special]
        self.eos_token_id, self.bos_token_id = eos[0], None
        self._tokens = llguidance.LLTokenizer(llguidance.TokenizerWrapper(self), eos_token=[*eos])

    def __call__(self, text: str) -> list[int]:
        """Return the tokens of a text within an answer. llguidance asks for those that a grammar prescribes."""
        wanted = text.encode()
        for before in ("", "\n"):  # behind a line break, no tokenizer adds a blank
            found = self._tokenizer.encode(before + text, add_special_tokens=False).ids
            parts = [*map(self._vocabulary.content, found)]
            for start in range(3):
                if b"".join(parts[start:]) == wanted:
                    return list(found[start:])
        return self._tokens.greedy_tokenize(text)  # the tokenizer would change the text

    def compile(self, request: TextRequest, form: CallFormat) -> Grammar | None:
        """Return the grammar of an answer, in which calls have this form; None if it is free.

        Raises:
            UsageError: a schema is invalid or not supported.
        """
        tools, schema = request.tools, None
        has_blank = self._vocabulary.adds_blank and request.is_new_message
        if request.schema is not None:
            schema = _with_options(json.loads(request.schema))
        if not tools.functions:
            blank = '" "? ' * has_blank
            return None if schema is None else self._compiled(f"start: {blank}%json {schema}")
        try:
            return self._compiled(grammar_of(form, tools, self._special, schema, has_blank=has_blank))
        except UsageError:
            for function in tools.functions:
                try:
                    self._compiled(f"start: %json {json.dumps(confined(function))}")
                except UsageError as error:
                    raise UsageError(f"no call can follow the parameters of {function.name!r}", why=error.why) from None
            raise

    def _compiled(self, grammar: str) -> Grammar:
        limits = llguidance.LLParserLimits(initial_lexer_fuel=LEXER_FUEL, verbose_errors=False)
        first = llguidance.LLMatcher(self._tokens, grammar, log_level=0, limits=limits)
        matchers: dict[int, llguidance.LLMatcher] = {}

        def advance(answer: int, token: int) -> bytes:
            if answer not in matchers:
                matchers[answer] = first.deep_copy()
            matchers[answer].consume_token(token)
            return _mask(matchers[answer])

        return Grammar(_mask(first), advance)


def _with_options(schema: dict[str, Any]) -> str:
    given = schema.get("x-guidance")
    options = {"whitespace_pattern": BLANKS, **(given if isinstance(given, dict) else {})}
    return json.dumps({**bounded(schema), "x-guidance": options})


def _mask(matcher: llguidance.LLMatcher) -> bytes:
    found = b"" if matcher.is_stopped() else matcher.compute_bitmask()
    if matcher.is_error():
        why = _POSITION.sub("", matcher.get_error().partition("\n")[0])
        raise UsageError("no response can follow this JSON schema", why=why[:300])
    return found
