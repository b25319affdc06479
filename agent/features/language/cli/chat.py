"""``atoll chat``: a conversation with a language model, at this site or the nearest one that may answer."""

import argparse
import contextlib
import json
import sys
from collections.abc import Callable, Generator, Iterator
from http.client import HTTPResponse
from pathlib import Path
from typing import Any

from agent.cli.models.gateway_request import ANSWER_BYTES_MAX, error_text, gateway_response
from agent.cli.shared.client import read_body
from agent.cli.shared.output import clean, clean_lines, print_json
from agent.cli.shared.standard_streams import report
from agent.cli.shared.text_files import read_text
from agent.features.language.cli.chat_model import check_model, choose_model, explain_missing
from agent.foundation.errors import AtollError, NotFound, UsageError

PIPED_BYTES_MAX = 8 << 20
"""Far above what a model reads at once."""
EXIT, NEW = "/exit", "/new"
_COMMANDS = {"/bye": EXIT, "/quit": EXIT, "/clear": NEW}
"""Those of other chat programs."""
HELP = ("/?", "/help")


def chat(args: argparse.Namespace) -> int:
    """Answer one question, or hold a conversation if there is none and a person types."""
    is_conversation = not args.question and sys.stdin.isatty()
    if is_conversation and args.json:
        raise UsageError("a conversation is not printed as JSON", mend="write the question after the model's name")
    if args.model is None:
        args.model = choose_model(args)
    elif is_conversation:
        check_model(args, args.model)
    conversation = _Conversation(args)
    if is_conversation:
        _converse(conversation, args.model)
        return 0
    # Standard input is read only if it is meant: a loop of a shell reads its own lines from there.
    words = args.question or ["-"]
    question = " ".join(read_text(Path("-"), PIPED_BYTES_MAX).strip() if word == "-" else word for word in words)
    if not question.strip():
        raise UsageError("there is no question", mend="write it after the model's name, or pipe it in")
    if args.json:
        print_json(conversation.whole_answer(question))
        return 0
    for text in conversation.answer(question):
        print(text, end="", flush=True)
    print()
    return 0


def _converse(conversation: "_Conversation", model: str) -> None:
    with contextlib.suppress(ImportError):
        import readline  # noqa: F401, PLC0415 - lets the line be edited
    usage = f"Chat with {clean(model)}. Ctrl-C stops a response, {NEW} starts over, {EXIT} quits."
    print(usage)
    while True:
        try:
            question = input("> ").strip()
        except EOFError:
            print()
            return
        except KeyboardInterrupt:
            print(f"\n{EXIT} or Ctrl-D quits.")
            continue
        command = _COMMANDS.get(question, question)
        if command == EXIT:
            return
        if command == NEW:
            conversation.begin()
        elif command in HELP:
            print(usage)
        elif question:
            _print_answer(conversation, question)


def _print_answer(conversation: "_Conversation", question: str) -> None:
    """Print the answer as it comes; neither an error nor Ctrl-C ends the conversation."""
    try:
        with contextlib.closing(conversation.answer(question, _print_thought)) as pieces:
            for text in pieces:
                print(text, end="", flush=True)
        print(f"\n[served by {conversation.served_by}]")
    except KeyboardInterrupt:
        print(" [stopped]")
    except AtollError as error:
        print(flush=True)
        report(error, as_json=False)


def _print_thought(text: str) -> None:
    """Print it dim, and only in a terminal: it does not belong to the answer."""
    if sys.stdout.isatty():
        print(f"\033[2m{text}\033[0m", end="", flush=True)


class _Conversation:
    """Remembers what was said, as the model sees the whole conversation with each question."""

    def __init__(self, args: argparse.Namespace) -> None:
        self._args = args
        self.served_by = ""
        """The site that gave the last answer."""
        self.begin()

    def begin(self) -> None:
        """Forget everything but the instructions."""
        system = self._args.system
        self._messages = [] if system is None else [{"role": "system", "content": system}]

    def answer(self, question: str, think: Callable[[str], object] = lambda _: None) -> Generator[str, None, None]:
        """Yield the answer in pieces. What has come is remembered, even if the caller stops; a failure is not.

        ``think`` is called with what the model thinks before.

        Raises:
            AtollError: there is no answer, or its end is missing.
        """
        asked = {"role": "user", "content": question}
        text = ""
        try:
            with self._post(asked, is_stream=True) as response:
                for thought, piece in _pieces(response):
                    if thought:
                        think(clean_lines(thought))
                    text += piece
                    yield clean_lines(piece)
        except AtollError:
            text = ""
            raise
        finally:
            if text:
                self._messages += [asked, {"role": "assistant", "content": text}]

    def whole_answer(self, question: str) -> Any:
        """Return the answer as the API has it."""
        with self._post({"role": "user", "content": question}, is_stream=False) as response:
            return json.loads(read_body(response, ANSWER_BYTES_MAX))

    @contextlib.contextmanager
    def _post(self, asked: dict[str, str], *, is_stream: bool) -> Iterator[HTTPResponse]:
        args = self._args
        content = {"model": args.model, "messages": [*self._messages, asked], "stream": is_stream}
        if args.temperature is not None:
            content["temperature"] = args.temperature
        body = json.dumps(content).encode()
        headers = {"Content-Type": "application/json"}
        try:
            with gateway_response(args, "/v1/chat/completions", body, headers) as (response, _):
                self.served_by = clean(response.headers.get("Atoll-Served-By"))
                yield response
        except NotFound as error:
            raise explain_missing(error, args, args.model) from None


def _pieces(response: HTTPResponse) -> Iterator[tuple[str, str]]:
    """Yield thoughts and texts of a stream of server-sent events."""
    while line := response.readline():
        field, _, data = line.partition(b":")  # some servers write no space after it
        if field != b"data":
            continue
        if data.strip() == b"[DONE]":
            return
        event = json.loads(data)
        if why := error_text(event):
            raise AtollError("the response was cut off", why=why)
        for choice in event["choices"]:
            delta = choice["delta"]
            thought = delta.get("reasoning_content") or delta.get("reasoning")  # servers differ
            yield thought or "", delta.get("content") or ""
    raise AtollError("the response was cut off", why="the site has closed the connection")
