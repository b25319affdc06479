"""Turns rows of text, tokens or chats into samples for a language model.

Other sites learn only the class of an exception, so each mistake in the data has a class that names it.
"""

import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from jinja2 import TemplateError
from torch import Tensor

from .row_counts import RowCounts, UnusableRow

IGNORED = -100
"""The target of a token that has no loss, as in PyTorch."""
FILES = "path"
"""The column of a site's own directory whose files Atoll does not read itself."""
TEXTS_AT_ONCE = 256
"""The tokenizer's results take a hundred bytes for each token."""
GENERATION_TAG = re.compile(r"\{%[-+]?\s*generation\s*[-+]?%\}")
"""With it, a chat template marks the assistant's text."""
TOOLS_VARIABLE = re.compile(r"\btools\b")
HALF_CHARACTER = re.compile(r"[\ud800-\udfff]")
ROLES_EXAMPLE = '[{"role": "user", "content": "..."}, {"role": "assistant", "content": "..."}]'
ROLES_SHOWN_MAX = 8
TOKEN_BITS = 64


class NoSuchColumn(ValueError):
    """The data lack the column to train on, or have several that could be it."""


class CellOfWrongForm(UnusableRow):
    """A cell is not the text, the tokens or the chat that its column should hold."""


class NoChatTemplate(ValueError):
    """Chats cannot be turned into tokens."""


class NoAssistantTurn(UnusableRow):
    """A chat has no answer to learn."""


class AnswerBeyondSequence(UnusableRow):
    """A chat's first answer begins after the tokens that the model sees."""


class ChatRefused(UnusableRow):
    """The chat template fails on a chat."""


class ToolsNotInTemplate(UnusableRow):
    """The model would learn to call tools that its prompt does not show."""


class AnswersNotFound(UnusableRow):
    """It is not known which tokens of a chat are the assistant's."""


class TokenBeyondVocabulary(UnusableRow):
    """The model has no embedding for a token."""


class SequenceTooLong(UnusableRow):
    """The model has fewer positions than a sequence has tokens."""


@dataclass(frozen=True, slots=True)
class Sample:
    """Tokens that the model sees together."""

    tokens: Tensor
    is_learned: Tensor | None = None
    """For each token of a chat, whether it counts in the loss. None: all but the first do."""
    is_cut: bool = False
    """Its chat has further answers, or parts of them, that do not fit into the sequence."""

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
        self,
        tokenizer: Any,
        columns: Mapping[str, str],
        vocabulary: int,
        sequence: int,
        row_tokens_max: int | None,
        tools_column: str,
    ) -> None:
        """``columns``: a table must have one of them; each with what it holds. ``sequence``: of a text or a chat.

        ``row_tokens_max``: rows of tokens are refused beyond it; None: they are cut like texts.
        ``tools_column``: that of each chat's tools, if a table has it; empty: none is read.
        """
        self._tokenizer, self._columns, self._vocabulary = tokenizer, columns, vocabulary
        self._sequence, self._row_tokens_max, self._tools_column = sequence, row_tokens_max, tools_column
        if {*columns.values()} == {"messages"}:
            self._require_template()

    def read(self, table: Any) -> tuple[list[Sample], RowCounts]:
        """Return the samples in the order of the rows, and what has become of these. A long text gives several."""
        samples, counts = list[Sample](), RowCounts()
        cells, read_row = self._find_rows(table)
        for cell in cells:
            try:
                found = list(read_row(cell))
            except UnusableRow as error:
                counts.add_unusable(error)
            else:
                samples += found
                counts.add(is_empty=not found, is_cut=any(sample.is_cut for sample in found))
        return samples, counts

    def _find_rows(self, table: Any) -> tuple[Iterable[Any], Callable[[Any], Iterable[Sample]]]:
        """Return something for each row, and the function that makes samples of it."""
        if [*table] == [FILES]:
            return map(Path, table[FILES]), self._read_file
        name, kind = self._find_column(table)
        if kind == "text":
            return self._tokenize_texts(table[name]), self._read_text
        if kind == "tokens":
            return table[name], self._read_tokens
        self._require_template()
        has_tools = bool(self._tools_column) and self._tools_column in table
        tools = table[self._tools_column] if has_tools else [None] * len(table[name])
        return zip(table[name], tools, strict=True), self._read_chat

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
            yield from self._read_text(*self._tokenize_texts([text]))
        elif file.suffix.lower() == ".npy":
            tokens = torch.from_numpy(np.load(file).astype(np.int64, casting="same_kind"))
            if tokens.dim() == 1:
                yield from self._cut(self._checked(tokens))
            else:
                yield from (sample for row in tokens for sample in self._read_tokens(row))
        else:
            raise CellOfWrongForm(
                f"a site's own directory must hold .txt or .npy files, not {file.name};"
                " bind a single table instead, or share the directory with `atoll dataset push`"
            )

    def _tokenize_texts(self, cells: Any) -> Iterator[list[int] | None]:
        """Yield the tokens of each cell; None if it is no text. The tokenizer is faster with many at once."""
        for first in range(0, len(cells), TEXTS_AT_ONCE):
            some = ["" if cell is None else cell for cell in cells[first : first + TEXTS_AT_ONCE]]
            texts = [cell if _is_text(cell) else None for cell in some]
            found = self._tokenizer([text or "" for text in texts], verbose=False)["input_ids"]
            for text, tokens in zip(texts, found, strict=True):
                yield None if text is None else tokens if text else []

    def _read_text(self, tokens: list[int] | None) -> Iterator[Sample]:
        if tokens is None:
            raise CellOfWrongForm(
                "the column of texts holds numbers, lists or broken Unicode; correct that, or name another text_column"
            )
        if tokens:
            end = self._tokenizer.eos_token_id
            is_ended = end is None or tokens[-1] == end
            yield from self._cut(self._checked(torch.tensor(tokens if is_ended else [*tokens, end])))

    def _read_tokens(self, cell: Any) -> Iterator[Sample]:
        row = cell if isinstance(cell, Tensor) else _parsed(cell)
        if isinstance(row, list) and all(type(token) is int and token.bit_length() < TOKEN_BITS for token in row):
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

    def _read_chat(self, cells: tuple[object, object]) -> Iterator[Sample]:
        if not (turns := _turns_of(cells[0])):
            return
        tools = _tools_of(cells[1])
        try:
            answered = [(tokens, marks) for tokens, marks in self._tokenize_chat(turns, tools) if any(marks[1:])]
        except (TemplateError, TypeError) as error:
            raise ChatRefused(
                f"the chat template fails on a chat with {_list_roles(turns)} ({error!s:.200});"
                " correct the chat, or name another chat_template under [causal_lm]"
            ) from None
        if not answered:
            raise NoAssistantTurn(
                f"a chat with {_list_roles(turns)} has no answer to learn;"
                " in the data, give the turns that answer a prompt the role 'assistant'"
            )
        end = self._sequence + 1
        if not (fitting := [(tokens, marks) for tokens, marks in answered if any(marks[1:end])]):
            raise AnswerBeyondSequence(
                f"a chat's first answer begins after {answered[0][1].index(1, 1)} tokens, and sequence is"
                f" {self._sequence}; raise sequence under [causal_lm], or shorten the chat"
            )
        is_cut = any(any(marks[end:]) for _, marks in answered)
        for tokens, marks in fitting:
            yield Sample(self._checked(torch.tensor(tokens[:end])), torch.tensor(marks[:end]).bool(), is_cut)

    def _tokenize_chat(
        self, messages: Sequence[Mapping[str, Any]], tools: list[Any] | None
    ) -> Iterator[tuple[list[int], list[int]]]:
        """Yield the chat's tokens, and for each whether it is the assistant's.

        Some templates write an answer differently once another turn follows, for example without its reasoning. Such
        an answer gets a sample of its own, which ends with it.
        """
        template = self._tokenizer.get_chat_template(tools=tools)
        if tools and not TOOLS_VARIABLE.search(template):
            raise ToolsNotInTemplate(
                "a chat has tools, which the chat template does not show; name another chat_template under [causal_lm],"
                ' or set tools_column = "" there if the messages describe them'
            )
        render = partial(self._tokenizer.apply_chat_template, tools=tools)
        if GENERATION_TAG.search(template):
            marked = render(messages, return_assistant_tokens_mask=True)
            yield marked["input_ids"], marked["assistant_masks"]
            return
        text, answers = "", list[range]()
        for place, message in enumerate(messages):
            if message["role"] != "assistant" or not place:  # no prompt leads to a greeting
                continue
            prompt = render(messages[:place], add_generation_prompt=True, tokenize=False)
            longer = render(messages[: place + 1], tokenize=False)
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


def _is_text(cell: object) -> bool:
    """JSON can spell half of a character, on which the tokenizer would fail."""
    return isinstance(cell, str) and not HALF_CHARACTER.search(cell)


def _turns_of(cell: object) -> list[dict[str, Any]]:
    messages = _parsed(cell)
    if not isinstance(messages, list) or not all(isinstance(turn, dict) and turn.get("role") for turn in messages):
        raise CellOfWrongForm(
            f"each cell of the column of chats must be a list like {ROLES_EXAMPLE};"
            " if it is in a site's own Parquet file, save that as JSON Lines"
        )
    # Parquet gives each message the keys of all others, and templates ask which keys there are.
    return [{key: value for key, value in turn.items() if value is not None} for turn in messages]


def _tools_of(cell: object) -> list[Any] | None:
    """Return a chat's tools, or None if it has none. A column that is empty in all rows comes as NaN."""
    if isinstance(cell, Tensor) and cell.isnan().all():
        return None
    tools = _parsed(cell)
    if not isinstance(tools, list) or not all(isinstance(tool, dict) for tool in tools):
        raise CellOfWrongForm(
            "each cell of the column of tools must be a list of JSON schemas; correct that,"
            ' or set tools_column = "" under [causal_lm]'
        )
    return (tools if isinstance(cell, str) else _without_padding(tools)) or None


def _without_padding(value: Any) -> Any:
    """Parquet gives each tool the parameters of all others, as nulls. In a schema, only a default may be null."""
    if isinstance(value, dict):
        return {key: _without_padding(item) for key, item in value.items() if item is not None or key == "default"}
    return [*map(_without_padding, value)] if isinstance(value, list) else value


def _list_roles(turns: Sequence[Mapping[str, Any]]) -> str:
    roles = [*dict.fromkeys(f"{turn['role']!r:.40}" for turn in turns)]
    return f"the role{'s' * (len(roles) > 1)} {', '.join(roles[:ROLES_SHOWN_MAX])}"


def _parsed(cell: object) -> object:
    """Return a cell's list; a site's own tables have it as JSON text. An empty cell has an empty one."""
    if cell is None or cell == "":
        return []
    try:
        return json.loads(cell) if isinstance(cell, str) else cell
    except ValueError:
        return cell
