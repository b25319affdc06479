"""Chooses the parsers with which vLLM and SGLang find tool calls and reasoning in a model's answer.

A chat template writes earlier calls and thoughts as the model writes them, so its text shows the format. The template
is only read: it is a program, which runs nowhere but in an engine's sandbox. A format that is not known gets no parser,
because a wrong one loses calls, or turns a whole answer into reasoning.

Source: the parsers of both engines, in the versions of ``agent.wire.engines``.
"""

import re
from collections.abc import Sequence
from typing import Final, NamedTuple

from agent.wire.engines import VLLM

TOOL_PARSER, REASONING_PARSER = "tool-call-parser", "reasoning-parser"
_READS_TOOLS: Final = re.compile(r"""\{%[^%]*(?<![\w.'"])tools\b""")
"""A statement with the request's tools. Without one, the model would never learn of them."""


class ChatFacts(NamedTuple):
    """What a model's files say about its answers."""

    template: str
    """The chat template for requests with tools."""
    tokens: frozenset[str] = frozenset()
    """The tokenizer's added tokens."""
    architecture: str = ""
    has_mistral_tokenizer: bool = False
    """That tokenizer writes the prompts itself."""


class Format(NamedTuple):
    """A way to write tool calls or reasoning, with each engine's parser for it; empty if the engine has none."""

    vllm: str
    sglang: str
    markers: tuple[str, ...] = ()
    """Texts in the template."""
    prompt_markers: tuple[str, ...] = ()
    """Texts in its last part, which begins the next answer."""
    tokens: tuple[str, ...] = ()
    """The parser fails at the engine's start unless each is one token."""
    pattern: str = ""
    """A regular expression that finds something in the template."""


_NO_FORMAT: Final = Format("", "")
_MISTRAL_CALLS: Final = Format("mistral", "mistral", ("[TOOL_CALLS]",), tokens=("[TOOL_CALLS]",))
_JSON_CALLS: Final = ("<tool_call>", "</tool_call>", '{"name": ', '"arguments": ')
_DEEPSEEK_CALLS: Final = ("<｜tool▁calls▁begin｜>", "<｜tool▁calls▁end｜>")  # noqa: RUF001 - DeepSeek's tokens
_LIQUID_CALLS: Final = ("<|tool_call_start|>", "<|tool_call_end|>")
_GLM, _KIMI, _CHATML = "[gMASK]<sop>", "<|tool_calls_section_begin|>", "<|im_start|>"
_ON_BY_DEFAULT: Final = (
    r"enable_thinking is defined and enable_thinking is false"
    r"|set enable_thinking = (?:enable_thinking ?\| ?default\(|[\w ]+ else )?[Tt]rue"
)

TOOL_FORMATS: Final = (
    Format("gemma4", "gemma4", ("<|tool_call>call:", "<tool_call|>")),
    Format("kimi_k2", "kimi_k2", (_KIMI, "<|tool_call_argument_begin|>")),
    Format("minimax_m2", "minimax-m2", ("<minimax:tool_call>", "<invoke name=")),
    Format("seed_oss", "", ("<seed:tool_call>", "<function=")),
    Format("lfm2", "lfm2", _LIQUID_CALLS, tokens=_LIQUID_CALLS),
    Format("deepseek_v3", "deepseekv3", (*_DEEPSEEK_CALLS, "```json"), tokens=_DEEPSEEK_CALLS),
    Format("deepseek_v31", "deepseekv31", _DEEPSEEK_CALLS, tokens=_DEEPSEEK_CALLS),
    _MISTRAL_CALLS,
    Format("llama3_json", "llama3", ('{"name": function name, "parameters": ',)),  # also Llama 4
    Format("granite", "", ("<|start_of_role|>", "<|tool_call|>")),
    # Many formats have this tag, and differ in what it encloses.
    Format("qwen3_coder", "qwen3_coder", ("<tool_call>", "<function=", "<parameter=")),
    Format("glm45", "glm", (_GLM, "<tool_call>{function-name}\n<arg_key>")),
    Format("glm47", "glm47", (_GLM, "<tool_call>{function-name}<arg_key>")),
    Format("granite4", "qwen", ("<|start_of_role|>", *_JSON_CALLS)),
    Format("hermes", "qwen", ('<tool_call>\n{"name": ', *_JSON_CALLS)),
    Format("", "", ("<tool_calls>",)),
    Format("hermes", "hermes", _JSON_CALLS),
)
"""The first one that matches counts."""

REASONING_FORMATS: Final = (
    Format("gemma4", "gemma4", ("<|channel>thought", "<channel|>")),
    Format("seed_oss", "", ("<seed:think>",)),
    Format("mistral", "mistral", ("[THINK]", "[/THINK]"), tokens=("[THINK]", "[TOOL_CALLS]")),
    Format("kimi_k2", "kimi_k2", (_KIMI, "<think>")),
    Format("glm45", "glm45", (_GLM, "<think>")),
    Format("minimax_m2", "minimax", ("<minimax:tool_call>",), ("<think>",), ("<think>", "</think>")),
    # The next three have a switch, and close the thoughts in the prompt while it is off.
    Format("deepseek_v3", "deepseek-v3", (*_DEEPSEEK_CALLS, "set thinking = false"), tokens=("<think>", "</think>")),
    # It is off by default. SGLang does not see that, and only its parser for MiMo assumes it.
    Format("qwen3", "mimo", (_CHATML,), ("enable_thinking is defined and enable_thinking is true", "</think>")),
    Format("qwen3", "qwen3", (_CHATML,), ("<think>", "</think>"), pattern=_ON_BY_DEFAULT),
    Format("", "", prompt_markers=(" if ",)),  # an unknown switch
    Format("", "", prompt_markers=("</think>",)),  # it never thinks
    Format("deepseek_r1", "deepseek-r1", prompt_markers=("<think>",), tokens=("<think>", "</think>")),
)
"""The same. These parsers take all text before ``</think>`` for reasoning, so tags alone are no reason for one: the
templates of some models that never think also remove thoughts from earlier answers."""

BUILT_IN_FORMATS: Final = {
    "GptOssForCausalLM": (Format("openai", "gpt-oss"), Format("openai_gptoss", "gpt-oss")),
    "DeepseekV32ForCausalLM": (Format("deepseek_v32", "deepseekv32"), Format("deepseek_v3", "deepseek-v3")),
    "DeepseekV4ForCausalLM": (Format("deepseek_v4", "deepseekv4"), Format("deepseek_v4", "deepseek-v4")),
    "DeepseekV41ForCausalLM": (Format("deepseek_v41", "deepseekv41"), Format("deepseek_v41", "deepseek-v41")),
    "KimiK3ForConditionalGeneration": (Format("kimi_k3", "kimi_k3"), Format("kimi_k3", "kimi_k3")),
    "Qwen4MoeForConditionalGeneration": (Format("qwen4", "qwen4"), Format("qwen4", "qwen4")),
}
"""Tool calls and reasoning of the architectures whose format the engines have built in, whatever the template says."""


def choose_parsers(engine: str, facts: ChatFacts) -> dict[str, str]:
    """Return the options of vLLM or SGLang for the formats that the model is known to have."""
    if facts.architecture in BUILT_IN_FORMATS:
        calls, reasoning = BUILT_IN_FORMATS[facts.architecture]
    else:
        calls = _find_format(TOOL_FORMATS, facts) if reads_tools(facts) else _NO_FORMAT
        reasoning = _find_format(REASONING_FORMATS, facts)
        if facts.has_mistral_tokenizer:
            calls = _MISTRAL_CALLS
    formats = {TOOL_PARSER: calls, REASONING_PARSER: reasoning}
    parsers = {option: form.vllm if engine == VLLM.name else form.sglang for option, form in formats.items()}
    return {option: parser for option, parser in parsers.items() if parser}


def reads_tools(facts: ChatFacts) -> bool:
    """Whether the chat template tells the model about a request's tools."""
    return _READS_TOOLS.search(facts.template) is not None


def _find_format(formats: Sequence[Format], facts: ChatFacts) -> Format:
    text = facts.template.replace("\\n", "\n").replace('\\"', '"')  # as Jinja reads its strings
    _, has_prompt, prompt = text.rpartition("add_generation_prompt")
    for form in formats:
        is_in_prompt = all(has_prompt and marker in prompt for marker in form.prompt_markers)
        if is_in_prompt and all(marker in text for marker in form.markers) and re.search(form.pattern, text):
            return form if facts.tokens.issuperset(form.tokens) else _NO_FORMAT
    return _NO_FORMAT
