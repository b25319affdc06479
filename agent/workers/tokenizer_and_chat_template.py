"""The tokenizer, the chat template and the limits of a language model, from the metadata of its file.

The tokenizer is Hugging Face's ``tokenizer.json``. llguidance reads it, and also confines answers to a JSON schema.
"""

import json
import re
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

import jinja2
import jinja2.ext
import jinja2.sandbox
import llguidance
import numpy as np

from agent.foundation.errors import UsageError
from agent.serving.error_responses import PromptTooLong
from agent.serving.requested_tools import Function, Tools
from agent.serving.text_request import NO_DEFAULTS, TextRequest
from agent.workers.inference_exceptions import LoadRefused
from agent.workers.json_schema_integer_bounds import bounded
from agent.workers.tagged_call_arguments import can_be_tagged
from agent.workers.token_sampling import Scores
from agent.workers.tool_call_format import (
    FALLBACK,
    CallFormat,
    confined,
    format_of,
    grammar_of,
    in_words,
    to_json,
)
from agent.workers.tool_call_reader import ToolCallReader

PREFIX: Final = "atoll.language."
"""Start of the keys in the file's metadata."""
TOKEN_CHARS_MAX: Final = 32
"""A prompt with more characters for each token of the context is refused before it is tokenized, which takes long."""

ROLES: Final = ("system", "user", "assistant", "tool")
BLANKS: Final = r"[ \n]{1,40}"
"""Blanks in an answer by a JSON schema. They have a limit because weak models write nothing else for ever."""
END_OF_TEXT: Final = "[[end of text]]"
"""Marks the end of an answer that the client has begun, as chat templates write more behind it."""


@dataclass(frozen=True, slots=True)
class LanguageModelLimits:
    """``atoll.language.settings`` in the file."""

    context: int
    """Most tokens of prompt and answer together."""
    head_size: int
    """Width of each key and value."""
    eos: tuple[int, ...]
    """Tokens that end an answer."""
    special: Mapping[str, str]
    """Texts that the chat template uses, such as ``bos_token``."""
    defaults: Mapping[str, float]
    """Parameters for requests that have none, such as ``temperature``."""


class Language:
    """Turns messages into tokens, and tokens into text."""

    def __init__(self, notes: Mapping[str, str]) -> None:
        """``notes``: the file's metadata.

        Raises:
            LoadRefused: something is missing or malformed.
        """
        try:
            settings = json.loads(notes[PREFIX + "settings"])
            self.limits = LanguageModelLimits(
                int(settings["context"]), int(settings["head_size"]),
                tuple(map(int, settings["eos"])), dict(settings["special"]),
                dict(settings.get("defaults", {})),
            )  # fmt: skip
            # Parsed first, because another text would be the name of a tokenizer to download.
            tokenizer = dict(json.loads(notes[PREFIX + "tokenizer"]))
            self._tokens = llguidance.LLTokenizer(
                json.dumps(tokenizer), eos_token=list(self.limits.eos)
            )
            self._beginning = _beginning(tokenizer.get("post_processor"))
            self._special = {
                one["content"]: int(one["id"])
                for one in tokenizer.get("added_tokens", ())
                if one.get("special")
            }
            template = notes.get(PREFIX + "chat_template", "")
            self._template = _template(template)
            self._roles = {*ROLES, *re.findall(r"""(?<=['"])\w+(?=['"])""", template)}
            """Some templates name roles of their own, such as ``ipython``."""
        except KeyError as error:
            raise LoadRefused(
                f"the file lacks {error} in its metadata",
                why="it is not a language model",
                mend="push the folder that it was converted from",
            ) from None
        except (TypeError, ValueError, jinja2.TemplateError) as error:
            raise LoadRefused(
                f"the model's tokenizer or template cannot be read: {error}"
            ) from None
        ends = [text for text, token in self._special.items() if token in self.limits.eos]
        ends.append(self.limits.special.get("eos_token", ""))
        self.call_format = format_of(self._render, ends)
        """How the model writes calls; None if the template knows no functions."""

    def prompt(self, request: TextRequest, context: int) -> list[int]:
        """Return the tokens to begin with; ``context``: how many the model takes.

        Raises:
            UsageError: the chat template refuses the messages.
            PromptTooLong: no token of an answer would fit.
        """
        if request.messages is None:
            text, beginning = request.prompt, self._beginning
        else:
            text, beginning = self._rendered(request, request.messages), []
        if len(text) > context * TOKEN_CHARS_MAX:
            raise _too_long(f"{len(text)} characters", context)
        tokens = beginning + self._tokens.tokenize_str(text, parse_special=True)
        if not tokens:
            raise UsageError("the prompt is empty")
        if len(tokens) >= context:
            raise _too_long(f"{len(tokens)} tokens", context)
        return tokens

    def content(self, token: int) -> bytes:
        """Return the bytes of a token, which may be a part of a character; none of a special token."""
        return b"" if self._tokens.is_special_token(token) else self.written(token)

    def written(self, token: int) -> bytes:
        """Return the bytes of a token, also of a special one: some models mark calls with them."""
        found: bytes = self._tokens.decode_bytes([token])
        return found

    def _rendered(self, request: TextRequest, messages: Sequence[Mapping[str, Any]]) -> str:
        for index, message in enumerate(messages):
            if message["role"] not in self._roles:  # many templates would leave it out silently
                raise UsageError(
                    f"messages[{index}] has the role {message['role']!r:.40}",
                    why="the model does not know it",
                    mend="send system, developer, user, assistant or tool",
                )
        tools = request.tools
        if request.continues:
            last = messages[-1]
            messages = [*messages[:-1], {**last, "content": f"{last['content']}{END_OF_TEXT} "}]
        if self._known_form(request) is None:
            messages, tools = in_words(messages, tools), Tools()
        text = self._render(
            messages, tools.described, is_prompt=not request.continues, options=request.template_options
        )  # fmt: skip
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
        if self._template is None:
            raise UsageError(
                "the model has no chat template", mend="send prompt instead of messages"
            )
        try:
            return self._template.render({
                **options, **self.limits.special,
                "messages": messages, "tools": tools or None, "add_generation_prompt": is_prompt,
            })  # fmt: skip
        except (jinja2.TemplateError, ArithmeticError, LookupError, TypeError, ValueError) as error:
            raise UsageError(
                "the model's chat template refuses the messages", why=str(error)[:300]
            ) from None

    def calls(self, request: TextRequest) -> ToolCallReader | None:
        """Return what finds the calls in one answer; None if there cannot be any."""
        if not request.tools.functions:
            return None
        is_text_free = request.schema is None and not request.tools.is_required
        form = self._known_form(request) or FALLBACK
        return ToolCallReader(form, request.tools.functions, is_text_free=is_text_free)

    def grammar(self, request: TextRequest) -> "Grammar | None":
        """Return what confines one answer to a JSON schema, or calls of functions to theirs; None if it is free.

        Raises:
            UsageError: a schema is invalid or not supported.
        """
        tools, schema = request.tools, None
        if request.schema is not None:
            schema = json.dumps(bounded(json.loads(request.schema)))
        if tools.functions:
            form = self._known_form(request) or FALLBACK
            found = grammar_of(form, tools, self._special, schema)
            try:
                return self._compiled(found)
            except UsageError:
                for one in tools.functions:
                    self._check_parameters(one)
                raise
        return None if schema is None else self._compiled(_json_grammar(schema))

    def _compiled(self, grammar: str) -> "Grammar":
        return Grammar(llguidance.LLMatcher(self._tokens, grammar, log_level=0))

    def _check_parameters(self, function: Function) -> None:
        try:
            self._compiled(_json_grammar(json.dumps(confined(function))))
        except UsageError as error:
            raise UsageError(
                f"no call can follow the parameters of {function.name!r}", why=error.why
            ) from None


class Grammar:
    """Excludes the tokens that would violate a grammar."""

    def __init__(self, matcher: Any) -> None:
        """``matcher``: llguidance's."""
        self._matcher = matcher
        self._check()

    def copy(self) -> "Grammar":
        """Return a copy for another answer; call it before the first token."""
        return Grammar(self._matcher.deep_copy())

    def _check(self) -> None:
        if self._matcher.is_error():
            raise _refused(self._matcher.get_error())

    def exclude(self, scores: Scores) -> Scores:
        """Return the scores, those of impossible tokens as minus infinity."""
        mask = np.frombuffer(self._matcher.compute_bitmask(), np.uint8)
        self._check()
        is_possible = np.unpackbits(mask, bitorder="little", count=len(scores)).astype(bool)
        return np.where(is_possible, scores, np.float32(-np.inf))

    def take(self, token: int) -> bool:
        """Note the chosen token; return whether the answer is complete."""
        self._matcher.consume_token(token)
        self._check()
        return bool(self._matcher.is_stopped())


def _too_long(length: str, context: int) -> PromptTooLong:
    return PromptTooLong(
        "the prompt is too long",  # LangChain and LiteLLM know the error by these words
        why=f"it has {length}, and the model takes {context} tokens with the answer",
        mend="shorten it, or leave out former messages",
    )


def _json_grammar(schema: str) -> str:
    try:
        found: str = llguidance.LLMatcher.grammar_from_json_schema(
            schema, {"whitespace_pattern": BLANKS}
        )
    except ValueError as error:
        raise _refused(str(error)) from None
    return found


def _refused(why: str) -> UsageError:
    return UsageError("no answer can follow this JSON schema", why=why[:300])


def _beginning(processor: Any) -> list[int]:
    """Return the tokens with which the tokenizer begins every text, such as ``<s>``."""
    match processor:
        case {"type": "Sequence", "processors": list() as several}:
            return [token for one in several for token in _beginning(one)]
        case {
            "type": "TemplateProcessing",
            "single": list() as parts,
            "special_tokens": dict() as known,
        }:
            found: list[int] = []
            for part in parts:
                if "SpecialToken" not in part:
                    break
                found += known[part["SpecialToken"]["id"]]["ids"]
            return found
        case _:
            return []


class _GenerationTag(jinja2.ext.Extension):
    """Ignores ``{% generation %}``, with which templates mark answers for training."""

    tags = {"generation"}  # noqa: RUF012 - declared so by the base class

    def parse(self, parser: jinja2.parser.Parser) -> list[jinja2.nodes.Node]:
        next(parser.stream)
        return parser.parse_statements(("name:endgeneration",), drop_needle=True)


def _template(text: str) -> jinja2.Template | None:
    """Compile a chat template, in the environment for which Hugging Face's are written."""
    if not text:
        return None
    environment = jinja2.sandbox.ImmutableSandboxedEnvironment(
        trim_blocks=True, lstrip_blocks=True, extensions=[jinja2.ext.loopcontrols, _GenerationTag]
    )
    environment.filters["tojson"] = to_json
    environment.globals |= {"raise_exception": _raise, "strftime_now": time.strftime}
    return environment.from_string(text)


def _raise(message: str) -> None:
    raise jinja2.TemplateError(message)
