"""Asks a question with OpenAI's or Anthropic's real client, whole or as a stream, and gives the answers one form."""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Self

import anthropic
import openai
from daemon_cluster import Daemon, patient

TIMEOUT_S = 240


@dataclass(frozen=True)
class Question:
    """Messages, tools and their choice have the form of a chat completion."""

    messages: Sequence[dict]
    max_tokens: int = 200
    tools: Sequence[dict] = ()
    tool_choice: str | dict | None = None
    allows_parallel_calls: bool = True
    schema: dict | None = None
    stop: Sequence[str] = ()
    thinks: bool | None = None
    """None leaves it to the API."""


@dataclass(frozen=True)
class Answer:
    """Texts lack the blanks around them, which engines treat differently after thoughts and before calls."""

    text: str
    thoughts: str
    calls: list[tuple[str, dict]]
    ending: str
    """As ``finish_reason``."""
    prompt_tokens: int
    answer_tokens: int
    stop_sequence: str | None = None
    """Only Anthropic's API names it."""


class Client:
    """Has both real clients for one site. Neither repeats a request."""

    def __init__(self, site: Daemon, *, streams: bool) -> None:
        self.streams = streams
        options = {"api_key": "none", "max_retries": 0, "timeout": patient(TIMEOUT_S)}
        plain = {"verify": False, "trust_env": False}  # reading certificates takes longer than a test
        self.openai = openai.OpenAI(
            base_url=f"http://{site.http}/v1", http_client=openai.DefaultHttpxClient(**plain), **options
        )
        self.anthropic = anthropic.Anthropic(
            base_url=f"http://{site.http}", http_client=anthropic.DefaultHttpxClient(**plain), **options
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_) -> None:
        self.openai.close()
        self.anthropic.close()


class ChatClient(Client):
    """OpenAI's chat completions."""

    def ask(self, model: str, question: Question) -> Answer:
        request = _make_chat_request(question) | {"model": model}
        if self.streams:
            with self.openai.chat.completions.stream(**request, stream_options={"include_usage": True}) as stream:
                for _ in stream:
                    pass
                completion = stream.current_completion_snapshot  # the final one would raise for a cut answer
        else:
            completion = self.openai.chat.completions.create(**request)
        assert completion.model == model
        (choice,) = completion.choices
        message, calls = choice.message, choice.message.tool_calls or ()
        assert len({call.id for call in calls if call.id}) == len(calls)
        thoughts = message.model_extra.get("reasoning_content") or message.model_extra.get("reasoning")
        return Answer(
            (message.content or "").strip(),
            (thoughts or "").strip(),
            [(call.function.name, json.loads(call.function.arguments)) for call in calls],
            choice.finish_reason,
            completion.usage.prompt_tokens,
            completion.usage.completion_tokens,
        )


def _make_chat_request(question: Question) -> dict:
    request = {"messages": question.messages, "max_completion_tokens": question.max_tokens, "temperature": 0}
    if question.tools:
        request["tools"] = question.tools
    if question.tool_choice:
        request["tool_choice"] = question.tool_choice
    if not question.allows_parallel_calls:
        request["parallel_tool_calls"] = False
    if question.schema:
        request["response_format"] = {"type": "json_schema", "json_schema": {"name": "it", "schema": question.schema}}
    if question.stop:
        request["stop"] = question.stop
    if question.thinks is False:
        request["reasoning_effort"] = "none"
    if question.messages[-1]["role"] == "assistant":
        request["extra_body"] = {"continue_final_message": True, "add_generation_prompt": False}
    return request


class MessagesClient(Client):
    """Anthropic's Messages."""

    ENDINGS = (("end_turn", "stop"), ("stop_sequence", "stop"), ("max_tokens", "length"), ("tool_use", "tool_calls"))

    def ask(self, model: str, question: Question) -> Answer:
        request = _make_messages_request(question)
        request |= {"model": model, "max_tokens": question.max_tokens, "extra_body": {"temperature": 0}}
        if self.streams:
            with self.anthropic.messages.stream(**request) as stream:
                message = stream.get_final_message()
        else:
            message = self.anthropic.messages.create(**request)
        assert message.model == model
        assert (message.stop_reason == "stop_sequence") == (message.stop_sequence is not None)
        blocks, usage = message.content, message.usage
        return Answer(
            "".join(block.text for block in blocks if block.type == "text").strip(),
            "".join(block.thinking for block in blocks if block.type == "thinking").strip(),
            [(block.name, block.input) for block in blocks if block.type == "tool_use"],
            dict(self.ENDINGS)[message.stop_reason],
            usage.input_tokens + usage.cache_read_input_tokens,
            usage.output_tokens,
            message.stop_sequence,
        )

    def count_tokens(self, model: str, question: Question) -> int:
        return self.anthropic.messages.count_tokens(model=model, **_make_messages_request(question)).input_tokens


def _make_messages_request(question: Question) -> dict:
    request = {"messages": [_make_message(message) for message in question.messages if message["role"] != "system"]}
    if question.messages[0]["role"] == "system":
        request["system"] = question.messages[0]["content"]
    if question.tools:
        request["tools"] = [dict(tool["function"]) for tool in question.tools]
        for tool in request["tools"]:
            tool["input_schema"] = tool.pop("parameters")
        request["tool_choice"] = _make_tool_choice(question.tool_choice)
    if not question.allows_parallel_calls:
        request["tool_choice"]["disable_parallel_tool_use"] = True
    if question.schema:
        request["output_config"] = {"format": {"type": "json_schema", "schema": question.schema}}
    if question.stop:
        request["stop_sequences"] = question.stop
    if question.thinks is not None:
        request["thinking"] = {"type": "adaptive" if question.thinks else "disabled"}
    return request


def _make_tool_choice(choice: str | dict | None) -> dict:
    if isinstance(choice, dict):
        return {"type": "tool", "name": choice["function"]["name"]}
    return {"type": "any" if choice == "required" else choice or "auto"}


def _make_message(message: dict) -> dict:
    if message["role"] == "tool":
        result = {"type": "tool_result", "tool_use_id": message["tool_call_id"], "content": message["content"]}
        return {"role": "user", "content": [result]}
    if "tool_calls" not in message:
        return message
    (call,) = message["tool_calls"]
    name, arguments = call["function"]["name"], json.loads(call["function"]["arguments"])
    return {"role": "assistant", "content": [{"type": "tool_use", "id": call["id"], "name": name, "input": arguments}]}
