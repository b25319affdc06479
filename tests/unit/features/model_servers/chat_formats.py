"""The parts of chat templates that show a family's format, and a call of ``weather(city="Oslo")`` in that format."""
# ruff: noqa: RUF001 - DeepSeek's tokens

from typing import NamedTuple

from agent.features.model_servers.logic.engine_parsers import REASONING_FORMATS, TOOL_FORMATS, ChatFacts

TOKENS = frozenset(token for form in (*TOOL_FORMATS, *REASONING_FORMATS) for token in form.tokens)
ARGUMENTS = '{"city": "Oslo"}'
JSON_CALL = f'{{"name": "weather", "arguments": {ARGUMENTS}}}'
XML_CALL = "\n<function=weather>\n<parameter=city>\nOslo\n</parameter>\n</function>\n"
HERMES = r"""<|im_start|>{{ '<tool_call>\n{\"name\": ' + name + ', \"arguments\": ' + values + '}\n</tool_call>' }}"""
CODER = "<|im_start|><tool_call><function={{ name }}><parameter={{ key }}>"
DEEPSEEK = "<｜tool▁calls▁begin｜><｜tool▁call▁begin｜>{}<｜tool▁call▁end｜><｜tool▁calls▁end｜>"
OFF_IF_ASKED = "{% if enable_thinking is defined and enable_thinking is false %}<think></think>{% endif %}"
ON_IF_ASKED = (
    "{% if enable_thinking is defined and enable_thinking is true %}<think>{% else %}<think></think>{% endif %}"
)


class Family(NamedTuple):
    history: str
    prompt: str
    vllm: str
    """The expected parsers: that for tools, a blank, and that for reasoning."""
    sglang: str
    call: str = ""

    @property
    def facts(self) -> ChatFacts:
        return ChatFacts(make_template(self.history, self.prompt), TOKENS)


def make_template(history: str, prompt: str = "") -> str:
    tools = "{%- if tools %}{{ tools | tojson }}{% endif %}"
    return tools + history + "{% if add_generation_prompt %}" + prompt + "{% endif %}"


FAMILIES = {
    "Qwen2.5": Family(HERMES, "", "hermes ", "qwen ", f"<tool_call>\n{JSON_CALL}\n</tool_call>"),
    "Qwen3": Family(HERMES, OFF_IF_ASKED, "hermes qwen3", "qwen qwen3"),
    "Qwen3 Instruct": Family(HERMES + "{{ text.split('</think>')[-1].lstrip('<think>') }}", "", "hermes ", "qwen "),
    "Qwen3 Thinking": Family(HERMES, "<think>\n", "hermes deepseek_r1", "qwen deepseek-r1"),
    "Qwen3 Coder": Family(CODER, "", "qwen3_coder ", "qwen3_coder ", f"<tool_call>{XML_CALL}</tool_call>"),
    "small Qwen3.5": Family(CODER, ON_IF_ASKED, "qwen3_coder qwen3", "qwen3_coder mimo"),
    "Nemotron 3": Family(
        "{% set enable_thinking = enable_thinking if enable_thinking is defined else True %}" + CODER,
        "{% if enable_thinking %}<think>{% else %}<think></think>{% endif %}",
        "qwen3_coder qwen3",
        "qwen3_coder qwen3",
    ),
    "Hermes": Family(HERMES.replace(r"\n", ""), "", "hermes ", "hermes ", f"<tool_call>{JSON_CALL}</tool_call>"),
    "Granite 3": Family("<|start_of_role|><|tool_call|>", "", "granite ", " ", f"<|tool_call|>[{JSON_CALL}]"),
    "Granite 4": Family(
        f"<|start_of_role|>{HERMES}", "", "granite4 ", "qwen ", f"<tool_call>\n{JSON_CALL}\n</tool_call>"
    ),
    "Llama": Family(
        """{{ '{"name": function name, "parameters": values}' }}""",
        "",
        "llama3_json ",
        "llama3 ",
        JSON_CALL.replace("arguments", "parameters"),
    ),
    "Mistral": Family("[TOOL_CALLS]", "", "mistral ", "mistral ", f"[TOOL_CALLS] [{JSON_CALL}]"),
    "Magistral": Family("[TOOL_CALLS][THINK][/THINK]", "", "mistral mistral", "mistral mistral"),
    "DeepSeek R1": Family(
        DEEPSEEK.format("```json"),
        "<think>",
        "deepseek_v3 deepseek_r1",
        "deepseekv3 deepseek-r1",
        DEEPSEEK.format(f"function<｜tool▁sep｜>weather\n```json\n{ARGUMENTS}\n```"),
    ),
    "DeepSeek V3.1": Family(
        "{% set thinking = false %}" + DEEPSEEK,
        "{% if thinking %}<think>{% else %}</think>{% endif %}",
        "deepseek_v31 deepseek_v3",
        "deepseekv31 deepseek-v3",
        DEEPSEEK.format(f"weather<｜tool▁sep｜>{ARGUMENTS}"),
    ),
    "GLM-4.5": Family(
        "[gMASK]<sop><tool_call>{function-name}\n<arg_key><think>",
        "",
        "glm45 glm45",
        "glm glm45",
        "<tool_call>weather\n<arg_key>city</arg_key>\n<arg_value>Oslo</arg_value>\n</tool_call>",
    ),
    "GLM-4.7": Family(
        "[gMASK]<sop><tool_call>{function-name}<arg_key><think>",
        "",
        "glm47 glm45",
        "glm47 glm45",
        "<tool_call>weather<arg_key>city</arg_key><arg_value>Oslo</arg_value></tool_call>",
    ),
    "Kimi K2 Thinking": Family(
        "<think><|tool_calls_section_begin|><|tool_call_argument_begin|>",
        "",
        "kimi_k2 kimi_k2",
        "kimi_k2 kimi_k2",
        "<|tool_calls_section_begin|><|tool_call_begin|>functions.weather:0<|tool_call_argument_begin|>"
        f"{ARGUMENTS}<|tool_call_end|><|tool_calls_section_end|>",
    ),
    "Gemma 4": Family(
        "<|channel>thought<channel|><|tool_call>call:<tool_call|>",
        "",
        "gemma4 gemma4",
        "gemma4 gemma4",
        '<|tool_call>call:weather{city:<|"|>Oslo<|"|>}<tool_call|>',
    ),
    "MiniMax M2": Family(
        "<minimax:tool_call><invoke name=",
        "<think>",
        "minimax_m2 minimax_m2",
        "minimax-m2 minimax",
        '<minimax:tool_call>\n<invoke name="weather">\n<parameter name="city">Oslo</parameter>\n</invoke>\n'
        "</minimax:tool_call>",
    ),
    "Seed": Family(
        "<seed:think><seed:tool_call><function=<parameter=",
        "",
        "seed_oss seed_oss",
        " ",
        f"<seed:tool_call>{XML_CALL}</seed:tool_call>",
    ),
    "LFM2.5": Family(
        "<|tool_call_start|><|tool_call_end|>",
        "",
        "lfm2 ",
        "lfm2 ",
        '<|tool_call_start|>[weather(city="Oslo")]<|tool_call_end|>',
    ),
    "calls in a list": Family(f"{HERMES}<tool_calls>".replace(r"\n", ""), "", " ", " "),
    "GLM's tags in another format": Family("<tool_call>{{ name }}<arg_key></tool_call>", "", " ", " "),
    "an unknown switch": Family("<|im_start|>", "{% if enable_thinking %}<think>{% endif %}", " ", " "),
    "a switch without a default": Family(
        "<|im_start|>", OFF_IF_ASKED.replace(" and ", " %}{% if ") + "{% endif %}", " ", " "
    ),
    "thoughts that are always empty": Family("<|im_start|>", "<think></think>", " ", " "),
}
