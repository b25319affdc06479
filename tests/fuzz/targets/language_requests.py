"""Requests to language models, in OpenAI's and Anthropic's APIs. The first byte chooses the route."""

import json

from agent.features.language.logic.encoder_request import read_embedding_request, read_rerank_request
from agent.features.language.logic.text_request import read_text_request
from agent.features.language.logic.translation.routes import ROUTES, site_request
from agent.features.language.workers.request_json import read_content
from agent.foundation.errors import UsageError
from tests.fuzz.mutations import mutate_text

REFUSALS = (UsageError,)
READERS = (
    read_text_request,
    lambda content: read_text_request(site_request(ROUTES["/responses"], content)),
    lambda content: read_text_request(site_request(ROUTES["/messages"], content)),
    read_embedding_request,
    read_rerank_request,
)
SCHEMA = {"type": "object", "properties": {"a": {"type": "string"}}, "required": ["a"]}
TOOL, CALL = {"name": "f", "description": "d", "parameters": SCHEMA}, {"name": "f", "arguments": '{"a": "b"}'}
TEXT, FORMAT = [{"type": "text", "text": "hi"}], {"type": "json_schema", "name": "s", "schema": SCHEMA}
USER, FUNCTION = {"role": "user", "content": TEXT}, {"type": "function"}
CHAT = [
    USER,
    {"role": "assistant", "tool_calls": [FUNCTION | {"id": "1", "function": CALL}]},
    {"role": "tool", "tool_call_id": "1", "content": "c"},
]
ITEMS = [
    {"type": "message", "role": "user", "content": [{"type": "input_text", "text": "hi"}]},
    {"type": "reasoning", "summary": [], "content": [{"type": "reasoning_text", "text": "t"}]},
    {"type": "function_call", "call_id": "1", **CALL},
    {"type": "function_call_output", "call_id": "1", "output": "c"},
]
BLOCKS = [
    USER,
    {"role": "assistant", "content": [{"type": "thinking", "thinking": "t"}]},
    {"role": "assistant", "content": [{"type": "tool_use", "id": "1", "name": "f", "input": {"a": "b"}}]},
    {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "1", "content": TEXT, "is_error": True}]},
]
REQUESTS = (
    (0, {"messages": CHAT, "tools": [FUNCTION | {"function": TOOL}], "tool_choice": FUNCTION | {"function": TOOL}}),
    (0, {"messages": [USER], "response_format": {"type": "json_schema", "json_schema": FORMAT}, "n": 2, "seed": 1}),
    (0, {"messages": [USER], "logprobs": True, "top_logprobs": 2, "chat_template_kwargs": {"enable_thinking": True}}),
    (0, {"messages": [USER], "reasoning_effort": "low", "logit_bias": {"5": 1.5}, "top_k": 3, "stream": True}),
    (0, {"prompt": [1, 2], "echo": True, "max_tokens": 5, "stop": ["a"], "temperature": 0.5, "top_p": 0.9}),
    (1, {"input": ITEMS, "instructions": "i", "tools": [FUNCTION | TOOL], "tool_choice": FUNCTION | {"name": "f"}}),
    (1, {"input": "hi", "text": {"format": FORMAT}, "reasoning": {"effort": "low"}, "include": [], "store": False}),
    (2, {"messages": BLOCKS, "tools": [{"name": "f", "input_schema": SCHEMA}], "tool_choice": {"type": "any"}}),
    (2, {"messages": [USER], "system": TEXT, "stop_sequences": ["a"], "thinking": {"type": "enabled"}}),
    (2, {"messages": [USER], "max_tokens": 5, "output_config": {"format": FORMAT, "effort": "low"}}),
    (3, {"input": ["a", "b"], "dimensions": 2, "encoding_format": "base64", "truncate": True}),
    (4, {"query": "q", "documents": ["a", {"text": "b"}], "top_n": 1, "return_documents": True}),
)
mutate = mutate_text


def seeds():
    return [bytes([route]) + json.dumps(content).encode() for route, content in REQUESTS]


def run(data, _folder):
    if isinstance(content := read_content(data[1:].decode(errors="replace")), dict):  # as the gateway demands
        READERS[sum(data[:1]) % len(READERS)](content)
