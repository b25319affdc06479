"""Turns rows of text, tokens or chats into samples for a language model.

Other sites learn only the class of an exception, so each mistake in the data has a class that names it.
"""

import json
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

IGNORED = -100
"""The target of a token that has no loss, as in PyTorch."""
FILES = "path"
"""The column of a site's own directory whose files Atoll does not read itself."""
TEXTS_AT_ONCE = 256
"""The tokenizer's results take a hundred bytes for each token."""
GENERATION_TAG = re.compile(r"\{%[-+]?\s*generation\s*[-+]?%\}")
"""With it, a chat template marks the assistant's text."""
ROLES_EXAMPLE = '[{"role": "user", "content": "..."}, {"role": "assistant", "content": "..."}]'


class NoSuchColumn(ValueError):
    """The data lack the column to train on, or have several that could be it."""


class CellOfWrongForm(ValueError):
    """A cell is not the text, the tokens or the chat that its column should hold."""


class NoChatTemplate(ValueError):
    """Chats cannot be turned into tokens."""


class AnswersNotFound(ValueError):
    """It is not known which tokens of a chat are the assistant's."""


class TokenBeyondVocabulary(ValueError):
    """The model has no embedding for a token."""


class SequenceTooLong(ValueError):
    """The model has fewer positions than a sequence has tokens."""


@dataclass(frozen=True, slots=True)
class Sample:
    """Tokens that the model sees together."""

    tokens: Tensor
    is_learned: Tensor | None = None
    """For each token of a chat, whether it counts in the loss. None: all but the first do."""

    def __len__(self) -> int:
        """Return the number of inputs. The last token is only a target."""
        return len(self.tokens) - 1

    @property
    def inputs(self) -> Tensor:
        """What the model gets."""
        return self.tokens[:-1].long()

    @property
    def targets(self) -> Tensor:
        """The token after each input."""
        following = self.tokens[1:].long()
        return following if self.is_learned is None else following.masked_fill(~self.is_learned[1:], IGNORED)


class SampleReader:
    """Reads the samples of a table."""

    def __init__(
        self, tokenizer: Any, columns: Mapping[str, str], vocabulary: int, sequence: int, row_tokens_max: int | None
    ) -> None:
        """``columns``: a table must have one of them; each with what it holds. ``sequence``: of a text or a chat.

        ``row_tokens_max``: rows of tokens are refused beyond it; None: they are cut like texts.
        """
        self._tokenizer, self._columns, self._vocabulary = tokenizer, columns, vocabulary
        self._sequence, self._row_tokens_max = sequence, row_tokens_max
        self._has_warned = False
        if {*columns.values()} == {"messages"}:
            self._require_template()

    def read(self, table: Any) -> list[Sample]:
        """Return the samples in the order of the rows. A long text gives several, and an empty row none."""
        if [*table] == [FILES]:
            return [sample for file in table[FILES] for sample in self._read_file(Path(file))]
        name, kind = self._find_column(table)
        read = {"text": self._read_texts, "tokens": self._read_tokens, "messages": self._read_chats}[kind]
        return list(read(table[name]))

    def _find_column(self, table: Any) -> tuple[str, str]:
        found = [(name, kind) for name, kind in self._columns.items() if name in table]
        if len(found) != 1:
            raise NoSuchColumn(
                f"the data must have exactly one of the columns {', '.join(self._columns)}, and have"
                f" {', '.join(table)}; name yours as text_column, messages_column or tokens_column under [causal_lm]"
            )
        return found[0]

    def _read_file(self, file: Path) -> Iterator[Sample]:
        if file.suffix.lower() in (".txt", ".md"):
            try:
                text = file.read_text("utf-8-sig")
            except UnicodeDecodeError:
                raise CellOfWrongForm(f"{file.name} is not in UTF-8; save it in that encoding") from None
            yield from self._read_texts([text])
        elif file.suffix.lower() == ".npy":
            tokens = torch.from_numpy(np.load(file).astype(np.int64, casting="same_kind"))
            yield from self._cut(self._checked(tokens)) if tokens.dim() == 1 else self._read_tokens(tokens)
        else:
            raise CellOfWrongForm(
                f"a site's own directory must hold .txt or .npy files, not {file.name};"
                " bind a single table instead, or share the directory with `atoll dataset push`"
            )

    def _read_texts(self, cells: Any) -> Iterator[Sample]:
        if isinstance(cells, Tensor) or not all(isinstance(cell, str | None) for cell in cells):
            raise CellOfWrongForm("the column of texts holds numbers or lists; name another one as text_column")
        texts, end = [cell for cell in cells if cell], self._tokenizer.eos_token_id
        for first in range(0, len(texts), TEXTS_AT_ONCE):
            for tokens in self._tokenizer(texts[first : first + TEXTS_AT_ONCE], verbose=False)["input_ids"]:
                is_ended = end is None or tokens[-1:] == [end]
                yield from self._cut(self._checked(torch.tensor(tokens if is_ended else [*tokens, end])))

    def _read_tokens(self, cells: Any) -> Iterator[Sample]:
        for cell in cells:
            row = cell if isinstance(cell, Tensor) else _parsed(cell)
            if isinstance(row, list) and all(type(token) is int for token in row):
                row = torch.tensor(row, dtype=torch.int64)
            if not isinstance(row, Tensor) or row.dim() != 1 or row.is_floating_point():
                raise CellOfWrongForm("each cell of the column of tokens must be a list of whole numbers")
            if self._row_tokens_max is None:
                yield from self._cut(self._checked(row))
            elif len(row) > self._row_tokens_max:
                raise SequenceTooLong(
                    f"a row has {len(row)} tokens, and the model has {self._row_tokens_max - 1} positions;"
                    " set sequence under [causal_lm] in the job file to cut the rows"
                )
            elif len(row) > 1:
                yield Sample(self._checked(row))

    def _cut(self, tokens: Tensor) -> Iterator[Sample]:
        """The pieces overlap by a token, so that each token is a target exactly once."""
        for first in range(0, len(tokens) - 1, self._sequence):
            yield Sample(tokens[first : first + self._sequence + 1])

    def _checked(self, tokens: Tensor) -> Tensor:
        """On a GPU, such a token would end the process with an assertion that names no cause."""
        if len(beyond := tokens[(tokens < 0) | (tokens >= self._vocabulary)]):
            raise TokenBeyondVocabulary(
                f"the data have the token {int(beyond[0])}, and the model's vocabulary has {self._vocabulary} tokens;"
                " tokenize the data with the tokenizer of the job's base"
            )
        return tokens.int()

    def _require_template(self) -> None:
        if not self._tokenizer.chat_template:
            raise NoChatTemplate(
                "the tokenizer has no chat template; use an instruction-tuned base,"
                " or name a Jinja file as chat_template under [causal_lm] in the job file"
            )

    def _read_chats(self, cells: Any) -> Iterator[Sample]:
        self._require_template()
        for cell in cells:
            messages = _parsed(cell)
            if not isinstance(messages, list) or not all(
                isinstance(turn, dict) and "role" in turn for turn in messages
            ):
                raise CellOfWrongForm(
                    f"each cell of the column of chats must be a list like {ROLES_EXAMPLE};"
                    " if it is in a site's own Parquet file, save that as JSON Lines"
                )
            # Parquet gives each message the keys of all others, and templates ask which keys there are.
            turns = [{key: value for key, value in turn.items() if value is not None} for turn in messages]
            for tokens, is_learned in self._tokenize_chat(turns) if turns else ():
                if len(tokens) > self._sequence + 1 and not self._has_warned:
                    self._has_warned = True
                    sys.stderr.write(f"warning: chats are cut off after {self._sequence} tokens; see sequence\n")
                if any(is_learned[1 : self._sequence + 1]):
                    kept = slice(self._sequence + 1)
                    yield Sample(self._checked(torch.tensor(tokens[kept])), torch.tensor(is_learned[kept]).bool())

    def _tokenize_chat(self, messages: Sequence[Mapping[str, Any]]) -> Iterator[tuple[list[int], list[int]]]:
        """Yield the chat's tokens, and for each whether it is the assistant's.

        Some templates write an answer differently once another turn follows, for example without its reasoning. Such
        an answer gets a sample of its own, which ends with it.
        """
        if GENERATION_TAG.search(self._tokenizer.get_chat_template()):
            marked = self._tokenizer.apply_chat_template(messages, return_assistant_tokens_mask=True)
            yield marked["input_ids"], marked["assistant_masks"]
            return
        text, answers = "", list[range]()
        for place, message in enumerate(messages):
            if message["role"] != "assistant" or not place:  # no prompt leads to a greeting
                continue
            prompt = self._tokenizer.apply_chat_template(messages[:place], add_generation_prompt=True, tokenize=False)
            longer = self._tokenizer.apply_chat_template(messages[: place + 1], tokenize=False)
            if not longer.startswith(prompt):
                raise AnswersNotFound(
                    "the chat template's prompt is not the beginning of the answered chat; name a template that puts"
                    " {% generation %} and {% endgeneration %} around the answers as chat_template under [causal_lm]"
                )
            if not longer.startswith(text):
                yield self._mark(text, answers)
                answers = []
            text = longer
            answers.append(range(len(prompt), len(longer)))
        if answers:
            yield self._mark(text, answers)

    def _mark(self, text: str, answers: Sequence[range]) -> tuple[list[int], list[int]]:
        """``answers``: the places of the assistant's characters in ``text``."""
        found = self._tokenizer(text, add_special_tokens=False, return_offsets_mapping=True, verbose=False)
        marks = [
            int(any(end > answer.start and start < answer.stop for answer in answers))
            for start, end in found["offset_mapping"]
        ]
        return found["input_ids"], marks


def _parsed(cell: object) -> object:
    """Return a cell's list; a site's own tables have it as JSON text. An empty cell has an empty one."""
    if cell is None or cell == "":
        return []
    try:
        return json.loads(cell) if isinstance(cell, str) else cell
    except ValueError:
        return cell
