"""The tokenizer, the chat template and the limits of a language model, from the metadata of its file.

A prompt gets the tokens that transformers gives it: the tokenizer is Hugging Face's ``tokenizer.json``, read by their
library, and templates run in the environment that ``transformers/utils/chat_template_utils.py`` defines.
"""

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import Any, Final, Protocol

import jinja2
import jinja2.ext
import jinja2.sandbox
from tokenizers import Tokenizer

from agent.features.language.logic.message_roles import check_role, list_roles
from agent.features.language.logic.repeated_turns import joined_turns
from agent.features.language.logic.requested_tools import Tools, completed
from agent.features.language.logic.text_request import NO_DEFAULTS, TextRequest
from agent.features.language.workers.generation.answer_grammar import Grammar, Grammars
from agent.features.language.workers.generation.tagged_call_arguments import can_be_tagged
from agent.features.language.workers.generation.thinking_text import TAGS
from agent.features.language.workers.generation.tool_call_format import (
    FALLBACK,
    CallFormat,
    format_of,
    in_words,
    to_json,
)
from agent.features.language.workers.generation.vocabulary import Vocabulary, vocabulary_of
from agent.foundation.errors import UsageError
from agent.logic.serving.error_responses import PromptTooLong
from agent.workers.runtime.exceptions import LoadRefused

PREFIX: Final = "atoll.language."
"""Start of the keys in the file's metadata."""
TOKEN_CHARS_MAX: Final = 32
"""A prompt with more characters for each token of the context is refused before it is tokenized, which takes long."""
PIECE_CHARS: Final = 1 << 17
"""The tokens of a longer prompt are first counted in pieces: tokenizing takes hundreds of bytes for each."""
TAG_TOKENS_MAX: Final = 16
"""Most tokens of a tag around thoughts, with the blanks beside it."""

END_OF_TEXT: Final = "[[end of text]]"
"""Marks the end of an answer that the client has begun, as chat templates write more behind it."""


@dataclass(frozen=True, slots=True)
class LanguageModelLimits:
    """``atoll.language.settings`` in the file."""

    context: int
    """Most tokens of prompt and answer together."""
    head_size: int
    """Width of each key and value; ``head_width`` in a file that older sites must refuse."""
    eos: tuple[int, ...]
    """Tokens that end an answer."""
    special: Mapping[str, str]
    """Texts that the chat template uses, such as ``bos_token``."""
    defaults: Mapping[str, float]
    """Parameters for requests that have none, such as ``temperature``."""


@dataclass(frozen=True, slots=True)
class Thinking:
    """The tags around a model's thoughts."""

    begin: bytes
    end: bytes
    end_tokens: Sequence[int]


@dataclass(frozen=True, slots=True)
class Prepared:
    """What the answers to one request begin with."""

    prompt: list[int]
    is_thinking: bool
    """Whether the prompt ends within thoughts."""
    form: CallFormat
    """How the model writes calls."""
    grammar: Grammar | None
    close: Callable[[], None] = lambda: None
    """Frees what the grammar needs."""


class Preparer(Protocol):
    """A ``Language``, in this process or in ``agent.features.language.workers.generation.language_process``."""

    limits: LanguageModelLimits
    vocabulary: Vocabulary
    thinking: Thinking

    def prepare(self, request: TextRequest, context: int) -> Prepared:
        """Return prompt and grammar."""


@contextmanager
def _reading() -> Iterator[None]:
    try:
        yield
    except KeyError as error:
        raise LoadRefused(
            f"the file lacks {error} in its metadata",
            why="it is not a language model",
            mend="push the directory that it was converted from",
        ) from None
    except Exception as error:  # noqa: BLE001 - tokenizers raises no other
        raise LoadRefused(f"the model's tokenizer or template cannot be read: {error!s:.300}") from None


def read_limits(notes: Mapping[str, str]) -> LanguageModelLimits:
    """Return the settings in the file's metadata.

    Raises:
        LoadRefused: something is missing or malformed.
    """
    with _reading():
        settings = json.loads(notes[PREFIX + "settings"])
        return LanguageModelLimits(
            int(settings["context"]),
            int(settings.get("head_width") or settings["head_size"]),
            tuple(map(int, settings["eos"])),
            dict(settings["special"]),
            dict(settings.get("defaults", {})),
        )


class Language:
    """Turns requests into tokens and grammars."""

    def __init__(self, notes: Mapping[str, str]) -> None:
        """``notes``: the file's metadata.

        Raises:
            LoadRefused: something is missing or malformed.
        """
        self.limits = read_limits(notes)
        template = notes.get(PREFIX + "chat_template", "")
        for_tools = notes.get(PREFIX + "tool_use_template", "")
        with _reading():
            self._tokenizer = Tokenizer.from_str(notes[PREFIX + "tokenizer"])
            # Training leaves these in the file.
            self._tokenizer.no_truncation()
            self._tokenizer.no_padding()
            self.vocabulary = vocabulary_of(self._tokenizer)
            self._grammars = Grammars(self._tokenizer, self.vocabulary, self.limits.eos)
            self._template = _template(template)
            self._tool_template = _template(for_tools) or self._template
        self._roles = list_roles(template + for_tools)
        """Some templates name roles of their own, such as ``ipython``."""
        self.thinking = self._thinking(template)
        ends = [self.vocabulary.spell(token).decode(errors="replace") for token in self.limits.eos]
        ends.append(self.limits.special.get("eos_token", ""))
        self.call_format = format_of(self._render, ends)
        """How the model writes calls; None if the template knows no functions."""

    def _thinking(self, template: str) -> Thinking:
        token = self._tokenizer.token_to_id
        named = [tags for tags in TAGS if tags[1] in template]
        begin, end = (*named, *(tags for tags in TAGS if token(tags[1]) is not None), TAGS[0])[0]
        tokens = self._grammars(end) if (single := token(end)) is None else [single]
        return Thinking(begin.encode(), end.encode(), tokens)

    def prepare(self, request: TextRequest, context: int) -> Prepared:
        """Return prompt and grammar; raises as the methods of these names."""
        prompt = self.prompt(request, context)
        is_thinking = self.is_thinking(request, prompt)
        return Prepared(prompt, is_thinking, self.form_for(request), self.grammar(request))

    def prompt(self, request: TextRequest, context: int) -> list[int]:
        """Return the tokens to begin with; ``context``: how many the model takes.

        Raises:
            UsageError: the chat template refuses the messages.
            PromptTooLong: no token of an answer would fit.
        """
        messages = request.messages
        text = request.prompt if messages is None else self._rendered(request, messages)
        tokens = self._tokens(text, request, context) if isinstance(text, str) else [*text]
        if not tokens:
            raise UsageError("the prompt is empty")
        if len(tokens) >= context:
            raise _too_long(f"{len(tokens)} tokens", context)
        return tokens

    def _tokens(self, text: str, request: TextRequest, context: int) -> list[int]:
        if len(text) > context * TOKEN_CHARS_MAX:
            raise _too_long(f"{len(text)} characters", context)
        # A chat template writes the first token of a text itself.
        is_plain = request.messages is None
        encode = partial(self._tokenizer.encode_batch_fast, add_special_tokens=is_plain)
        if len(text) > PIECE_CHARS:
            counted = 0
            for at in range(0, len(text), PIECE_CHARS):
                counted += len(encode([text[at : at + PIECE_CHARS]])[0]) - TAG_TOKENS_MAX
                if counted > 2 * context:
                    raise _too_long(f"more than {counted} tokens", context)
        tokens: list[int] = encode([text])[0].ids
        return tokens

    def is_thinking(self, request: TextRequest, prompt: Sequence[int]) -> bool:
        """Whether the chat template, or the client in the model's name, has begun thoughts."""
        if request.messages is None:
            return False
        begin, end = self.thinking.begin, self.thinking.end
        begun = request.messages[-1]["content"].encode().lstrip() if request.continues else b""
        last = b"".join(map(self.vocabulary.spell, prompt[-TAG_TOKENS_MAX:]))
        return last.rstrip().endswith(begin) or (begun.startswith(begin) and end not in begun)

    def form_for(self, request: TextRequest) -> CallFormat:
        """Return how the model writes calls in its answer."""
        return self._known_form(request) or FALLBACK

    def grammar(self, request: TextRequest) -> Grammar | None:
        """Return what confines one answer to a JSON schema, or calls of functions to theirs; None if it is free.

        Raises:
            UsageError: a schema is invalid or not supported.
        """
        return self._grammars.compile(request, self.form_for(request))

    def _rendered(self, request: TextRequest, messages: Sequence[Mapping[str, Any]]) -> str:
        for index, message in enumerate(messages):
            check_role(index, message["role"], self._roles)
        tools = request.tools
        if request.continues:
            last = messages[-1]
            messages = [*messages[:-1], {**last, "content": f"{last['content']}{END_OF_TEXT} "}]
        if self._known_form(request) is None:
            messages, tools = in_words(messages, tools), Tools()
        render = partial(self._render, is_prompt=not request.continues, options=request.template_options)
        try:
            text = render(messages, tools.described)
        except UsageError:  # some templates need what OpenAI's API lets clients leave out
            complete = [*map(completed, tools.described)]
            try:
                text = render(messages, complete)
            except UsageError:  # or that the roles take turns
                text = render(joined_turns(messages), complete)
        if not request.continues:
            return text
        begun, found, rest = text.rpartition(END_OF_TEXT)
        if not found:
            raise UsageError(
                "the model's chat template does not let it continue a message",
                mend='end messages with one of the user, or send "continue_final_message": false',
            )
        return begun if rest.startswith(" ") else begun.rstrip()  # some templates remove blanks

    def _known_form(self, request: TextRequest) -> CallFormat | None:
        """Return how the template shows calls; None if the conversation has to describe functions itself."""
        form, tools = self.call_format, request.tools
        is_either = bool(tools.functions) and request.schema is not None and not tools.is_required
        if form is not None and not form.mark and is_either:
            return None  # an answer by the schema could begin as a call does
        if form is not None and form.tags and not all(map(can_be_tagged, tools.functions)):
            return None
        return form

    def _render(
        self,
        messages: Sequence[Mapping[str, Any]],
        tools: Sequence[Mapping[str, Any]],
        *,
        is_prompt: bool,
        options: Mapping[str, Any] = NO_DEFAULTS,
    ) -> str:
        template = self._tool_template if tools else self._template
        if template is None:
            raise UsageError("the model has no chat template", mend="send prompt instead of messages")
        try:
            return template.render(
                {
                    "documents": None,
                    **self.limits.special,
                    **options,
                    "messages": list(messages),
                    "tools": list(tools) or None,
                    "add_generation_prompt": is_prompt,
                }
            )
        except MemoryError:
            raise
        except Exception as error:  # noqa: BLE001 - a template is a program
            raise UsageError("the model's chat template refuses the messages", why=str(error)[:300]) from None


def _too_long(length: str, context: int) -> PromptTooLong:
    return PromptTooLong(
        "the prompt is too long",  # LangChain and LiteLLM know the error by these words
        why=f"it has {length}, and the model takes {context} tokens with the response",
        mend="shorten it, or leave out former messages",
    )


class _GenerationTag(jinja2.ext.Extension):
    """Ignores ``{% generation %}``, with which templates mark answers for training."""

    tags = {"generation"}  # noqa: RUF012 - declared so by the base class

    def parse(self, parser: jinja2.parser.Parser) -> jinja2.nodes.Node:
        next(parser.stream)
        return jinja2.nodes.Scope(parser.parse_statements(("name:endgeneration",), drop_needle=True))


def _template(text: str) -> jinja2.Template | None:
    """Compile a chat template, in the environment for which Hugging Face's are written."""
    if not text:
        return None
    environment = jinja2.sandbox.ImmutableSandboxedEnvironment(
        trim_blocks=True, lstrip_blocks=True, extensions=[jinja2.ext.loopcontrols, _GenerationTag]
    )
    environment.filters["tojson"] = to_json
    environment.globals |= {"raise_exception": _raise, "strftime_now": _now}
    return environment.from_string(text)


def _now(format: str) -> str:  # noqa: A002 - templates may name the argument
    return datetime.now().strftime(format)  # noqa: DTZ005 - local time, as in transformers


def _raise(message: str) -> None:
    raise jinja2.TemplateError(message)
