"""Decides which parts of a request vLLM and SGLang may get.

Both trust their clients: they have fields that choose an adapter, name a file, bring a template or code, or reach into
the scheduler, and each release adds some. So only the fields that are listed here pass.

Source: the request models of vLLM 0.36.0 (``entrypoints/**/protocol.py``) and SGLang 1.0.2 (``openai/protocol.py``).
"""

from collections.abc import Mapping
from typing import Any, Final

from agent.foundation.errors import UsageError
from agent.logic.serving.language_interface import TAKES_BINARY
from agent.logic.serving.language_tasks import EMBED, GENERATE, RERANK
from agent.wire.engines import ENGINES, SGLANG, VLLM


def _names(text: str) -> frozenset[str]:
    return frozenset(text.split())


_FOR_THE_WORKER: Final = frozenset({"model", "task", "cache_salt", TAKES_BINARY})
"""The worker replaces or removes these."""
CHAT: Final = "chat"
"""The route of requests for ``GENERATE`` that have messages. Each route would ignore some fields of the other."""
_GENERATION: Final = _names(
    "stream stream_options max_tokens min_tokens n temperature top_p top_k min_p seed"
    " frequency_penalty presence_penalty repetition_penalty logit_bias logprobs response_format"
    " stop stop_token_ids ignore_eos skip_special_tokens return_token_ids"
)
_COMPLETION: Final = _GENERATION | _names("prompt echo")
_CHAT: Final = _GENERATION | _names(
    "messages max_completion_tokens top_logprobs tools tool_choice parallel_tool_calls"
    " reasoning_effort chat_template_kwargs continue_final_message"
)
_TRUNCATION: Final = _names("truncate_prompt_tokens truncation_side")
_OF_VLLM: Final = _TRUNCATION | _names(
    "structured_outputs allowed_token_ids bad_words include_stop_str_in_output prompt_logprobs thinking_token_budget"
    " add_special_tokens spaces_between_special_tokens return_tokens_as_token_ids"
)
_OF_SGLANG: Final = _names("regex ebnf stop_regex no_stop_trim")
FIELDS: Final[Mapping[str, Mapping[str, frozenset[str]]]] = {
    VLLM.name: {
        GENERATE: _COMPLETION | _OF_VLLM | _names("suffix"),
        CHAT: _CHAT | _OF_VLLM | _names("echo include_reasoning add_generation_prompt documents"),
        EMBED: _TRUNCATION | _names("input encoding_format dimensions embed_dtype endianness add_special_tokens"),
        RERANK: _TRUNCATION
        | _names("query documents top_n return_documents instruction max_tokens_per_query max_tokens_per_doc"),
    },
    SGLANG.name: {
        GENERATE: _COMPLETION | _OF_SGLANG,
        CHAT: _CHAT | _OF_SGLANG | _names("separate_reasoning stream_reasoning"),
        EMBED: _names("input encoding_format dimensions"),
    },
}
"""By engine, and by task or ``CHAT``. SGLang also reranks, but in a form that no client of ``/v1/rerank`` reads."""
DROPPED: Final = _names(
    "user metadata store service_tier safety_identifier prediction request_id priority"
    " prompt_cache_key prompt_cache_retention prompt_cache_options cache_control cache_prompt keep_alive"
)
"""Clients send these about speed, caches and accounting. They do not change the answer."""
_NEUTRAL: Final[Mapping[str, Any]] = {
    "best_of": 1,
    "length_penalty": 1,
    "use_beam_search": False,
    "modalities": ["text"],
    "verbosity": "medium",
    "suffix": "",
    "functions": [],
    "echo": False,
}
"""Values that clients send although they want nothing."""
_MEDIA: Final = ("image_url", "audio_url", "video_url")
_INLINE: Final = ("text", "refusal", "thinking", "input_audio")
"""The types of a message's parts. Each is also the key of its content."""


def limit_request(request: dict[str, Any], engine: str, task: str) -> None:
    """Remove what has no effect from a request.

    Raises:
        UsageError: it has something that the engine must not get, or would ignore.
    """
    allowed = FIELDS[engine][CHAT if task == GENERATE and "messages" in request else task]
    for name, value in list(request.items()):
        if value is None or name in DROPPED or (name in _NEUTRAL and value == _NEUTRAL[name]):
            del request[name]
        elif name not in allowed and name not in _FOR_THE_WORKER:
            raise UsageError(
                f"{name!r:.80} is not supported for this model",
                why=f"on this route, a site passes only other fields on to {ENGINES[engine].label}",
                mend="leave it out",
            )
    variables = request.get("chat_template_kwargs", {})
    if not isinstance(variables, dict) or "chat_template" in variables:
        raise UsageError(
            "chat_template_kwargs must be an object with variables of the model's own template",
            mend="to use another template, push the model with it",
        )
    if task != GENERATE:
        _check_texts(request)
    elif isinstance(messages := request.get("messages"), list):
        request["messages"] = [_limit_message(message) for message in messages]


def _check_texts(request: dict[str, Any]) -> None:
    """Refuse objects among an encoder's texts: both engines take them for media, and fetch their URLs."""
    if isinstance(documents := request.get("documents"), list):  # Cohere's clients wrap each text
        request["documents"] = [
            document["text"] if isinstance(document, dict) and list(document) == ["text"] else document
            for document in documents
        ]
    for name in ("input", "query", "documents"):
        for text in _as_list(request.get(name)):
            if any(isinstance(piece, dict | list) for piece in _as_list(text)):
                raise UsageError(f"{name} has something else than texts or tokens", mend="send texts")


def _as_list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]


def _limit_message(message: Any) -> Any:
    content = message.get("content") if isinstance(message, dict) else None
    if not isinstance(content, dict | list):
        return message
    return message | {"content": [_limit_part(part) for part in _as_list(content)]}


def _limit_part(part: Any) -> Any:
    """Return only the content of a part. With a ``uuid``, vLLM would use another client's picture from its cache."""
    if isinstance(part, str):
        return part
    kind = part.get("type") if isinstance(part, dict) else None
    if kind in _MEDIA:
        given = part.get(kind)
        url = given.get("url") if isinstance(given, dict) else given
        if not (isinstance(url, str) and url.startswith("data:")):
            raise UsageError(
                f"{kind} names a URL or a file",
                why="a site fetches nothing for a request",
                mend="send its content, such as data:image/png;base64,...",
            )
        return {"type": kind, kind: {"url": url}}
    if kind not in _INLINE:
        raise UsageError(
            f"a message has a part of the type {kind!r:.80}", why=f"the types are {', '.join((*_INLINE, *_MEDIA))}"
        )
    return {"type": kind, kind: part.get(kind)}
