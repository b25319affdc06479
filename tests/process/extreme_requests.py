"""Seeded requests for the parrot whose parameters have the right types, and values at and beyond their limits."""

from collections.abc import Iterator
from random import Random

from parrots import CONTEXT, ENDLESS, VOCABULARY

WHOLE = (0, 1, -1, -2, 2, 20, 21, 1000, VOCABULARY, 2**31 - 1, 2**31, 2**32, 2**63 - 1, 2**63, 2**64 - 1, -(2**63))
REAL = (0, 1e-300, 1e-45, 1e-38, 1e-7, 2e-5, 0.999999999, 1, 2, 2.0001, 100, 1e38, 1e300, -1e-9, -2, -100, -1e300)
TOKENS = (0, -1, -100, VOCABULARY - 1, VOCABULARY, 2**31, 2**63 - 1)
TEXTS = ("", " ", "\0", "<|im_end|>", "<think>", "\U0010ffff", "é" * 300, "a" * 5000, "(" * 50, "{{ 1 }}")
SCHEMAS = (
    {},
    {"enum": []},
    {"not": {}},
    {"$ref": "#"},
    {"const": "\0"},
    {"type": "string", "pattern": "(a*)*b{1000}"},
    {"type": "string", "minLength": 5, "maxLength": 1},
    {"type": "integer", "minimum": 2**63, "multipleOf": 0},
    {"type": "array", "items": {"$ref": "#"}, "minItems": 1},
    {"type": "object", "properties": {str(number): {"type": "null"} for number in range(300)}},
)
PATTERNS = ("", "(", "[^\\s\\S]", "a{0}", "\\0", "(a|b){200}", "(?<=a)b", ".*")
GRAMMARS = ("", 'root ::= ""', "root ::= root", "root ::= missing", 'root ::= "a" root')


def _draw_tokens(draw: Random) -> list[int]:
    count = draw.choice((0, 1, 100, 127, 129, VOCABULARY, CONTEXT - 1, CONTEXT, 1025))
    return [number % VOCABULARY for number in range(count)] + draw.choices(TOKENS, k=draw.choice((0, 0, 1)))


def _draw_format(draw: Random) -> dict:
    return {"type": "json_schema", "json_schema": {"name": "answer", "schema": draw.choice(SCHEMAS)}}


def _draw_tools(draw: Random) -> list[dict]:
    function = {"name": draw.choice(("f", *TEXTS)), "parameters": draw.choice(SCHEMAS), "strict": True}
    return [{"type": "function", "function": function}] * draw.choice((1, 2))


def _draw_structure(draw: Random) -> dict:
    kinds = {"regex": PATTERNS, "grammar": GRAMMARS, "json": SCHEMAS, "choice": ([], [""], [*TEXTS])}
    kind = draw.choice([*kinds])
    return {kind: draw.choice(kinds[kind])}


def _choose_from(values):
    return lambda draw: draw.choice(values)


_SWITCH = _choose_from((True, False))
_OF_BOTH = {
    **dict.fromkeys(("max_tokens", "min_tokens", "top_k", "seed", "n"), _choose_from(WHOLE)),
    **dict.fromkeys(("temperature", "top_p", "min_p", "repetition_penalty"), _choose_from(REAL)),
    **dict.fromkeys(("frequency_penalty", "presence_penalty"), _choose_from(REAL)),
    **dict.fromkeys(("stream", "ignore_eos", "skip_special_tokens", "return_token_ids"), _SWITCH),
    "logit_bias": lambda draw: dict.fromkeys(map(str, _draw_tokens(draw)), draw.choice(REAL)),
    "stop": lambda draw: draw.choices(TEXTS, k=draw.choice((1, 4, 200))),
    "stop_token_ids": _draw_tokens,
    "response_format": _draw_format,
}
_OF_ENGINE = {
    "vllm": {
        **dict.fromkeys(("prompt_logprobs", "truncate_prompt_tokens", "thinking_token_budget"), _choose_from(WHOLE)),
        "allowed_token_ids": _draw_tokens,
        "bad_words": lambda draw: draw.choices(TEXTS, k=draw.choice((1, 200))),
        "structured_outputs": _draw_structure,
    },
    "sglang": {"regex": _choose_from(PATTERNS), "stop_regex": _choose_from(PATTERNS), "ebnf": _choose_from(GRAMMARS)},
}
_OF_CHAT = {
    "messages": lambda draw: [{"role": draw.choice(("user", "system", "assistant")), "content": draw.choice(TEXTS)}],
    "logprobs": _SWITCH,
    "top_logprobs": _choose_from(WHOLE),
    "tools": _draw_tools,
    "tool_choice": _choose_from(("required", "auto", "none")),
    "continue_final_message": _SWITCH,
}
_OF_COMPLETION = {
    "prompt": lambda draw: draw.choice((_draw_tokens(draw), [_draw_tokens(draw), [1]], draw.choice(TEXTS), [""])),
    "logprobs": _choose_from(WHOLE),
    "echo": _SWITCH,
}
_PARTNERS = {
    "top_logprobs": {"logprobs": True},
    "stop_token_ids": {"min_tokens": 1},
    "tools": {"tool_choice": "required"},
    "echo": {"logprobs": 1},
}
"""What some fields need to have an effect."""


def draw_requests(engine: str, seed: int, count: int) -> Iterator[tuple[str, dict]]:
    """Yield paths below ``/v1`` and bodies. Each has few such parameters, because one invalid value hides the rest."""
    draw = Random(seed)
    for _ in range(count):
        path, body, fields = draw.choice(
            (
                ("chat/completions", {"messages": [{"role": "user", "content": ENDLESS}]}, _OF_CHAT),
                ("completions", {"prompt": "Once"}, _OF_COMPLETION),
            )
        )
        fields = fields | _OF_BOTH | _OF_ENGINE[engine]
        body["max_tokens"] = 4
        for name in draw.sample([*fields], draw.choice((1, 1, 2, 3))):
            body |= _PARTNERS.get(name, {}) | {name: fields[name](draw)}
        yield path, body
