"""The form of calls is read from the chat template, and answers keep to it."""

import pytest

from agent.features.language.logic.requested_tools import read_tools
from agent.features.language.logic.text_request import read_text_request
from agent.features.language.workers.generation.tagged_call_arguments import Tags
from agent.features.language.workers.generation.tokenizer_and_chat_template import Language
from agent.features.language.workers.generation.tool_call_format import HERMES, CallFormat, grammar_of, in_words
from agent.foundation.errors import UsageError
from tests.unit.workers.small_decoder import END, START, language_notes

PARAMETERS = {"type": "object", "properties": {"city": {"type": "string"}}, "required": ["city"]}
TOOLS = [{"type": "function", "function": {"name": "weather", "parameters": PARAMETERS}}]
TURN = "<|start|>{{ m.role }}\n{{ m.content }}"
HEAD = "{% for t in tools or [] %}{{ t | tojson(indent=2) }}{% endfor %}{% for m in messages %}"
TAIL = "<|end|>\n{% endfor %}{% if add_generation_prompt %}<|start|>assistant\n{% endif %}"
QWEN = (
    HEAD
    + TURN
    + """{% for c in m.tool_calls or [] %}{{ "" if loop.first else "\n" }}<tool_call>
{"name": "{{ c.function.name }}", "arguments": {{ c.function.arguments | tojson }}}
</tool_call>{% endfor %}"""
    + TAIL
)
LLAMA = (
    HEAD
    + TURN
    + """{% if m.tool_calls %}{% if m.tool_calls | length > 1 %}{{ raise_exception("one") }}{% endif %}
{%- set c = m.tool_calls[0].function %}{"name": "{{ c.name }}", "parameters": {{ c.arguments | tojson }}}{% endif %}"""
    + TAIL
)
MISTRAL = (
    HEAD
    + """{% if m.tool_calls %}[TOOL_CALLS] [{% for c in m.tool_calls %}{{ (c.function | tojson)[:-1] }}, "id": "{{ c.id }}"}
{%- if not loop.last %}, {% endif %}{% endfor %}]{% else %}[INST]{{ m.content }}[/INST]{% endif %}<|end|>{% endfor %}"""  # noqa: E501 - embedded source keeps its own lines
)
GLM = (
    HEAD
    + """<|start|>{{ m.role }}{% for c in m.tool_calls or [] %}
{{ c.function.name }}
{{ c.function.arguments | tojson }}{% endfor %}{{ m.content }}<|end|>{% endfor %}{% if add_generation_prompt %}<|start|>assistant{% endif %}"""  # noqa: E501 - embedded source keeps its own lines
)
"""As in GLM-4: nothing but a new line stands before the name of a function."""
CODER = (
    HEAD
    + TURN
    + """{% for c in m.tool_calls or [] %}{{ "" if loop.first else "\n" }}<tool_call>
<function={{ c.function.name }}>
{% for k, v in c.function.arguments | items %}<parameter={{ k }}>
{{ v if v is string else v | tojson }}
</parameter>
{% endfor %}</function>
</tool_call>{% endfor %}"""
    + TAIL
)
"""As in Qwen3-Coder."""
TAGS = (
    HEAD
    + TURN
    + """{% for c in m.tool_calls or [] %}{{ "" if loop.first else "\n" }}<tool_call>{{ c.function.name }}
{% for k, v in c.function.arguments | items %}<arg_key>{{ k }}</arg_key>
<arg_value>{{ v if v is string else v | tojson }}</arg_value>
{% endfor %}</tool_call>{% endfor %}"""
    + TAIL
)
"""As in GLM-4.5."""
FORMS = {
    CODER: CallFormat(
        "<tool_call>\n<function=",
        "",
        ">\n</function>\n</tool_call>\n<tool_call>\n<function=",
        ">\n</function>\n</tool_call>",
        Tags(">\n<parameter=", ">\n", "\n</parameter", ">\n<parameter="),
    ),
    TAGS: CallFormat(
        "<tool_call>",
        "",
        "\n</tool_call>\n<tool_call>",
        "\n</tool_call>",
        Tags("\n<arg_key>", "</arg_key>\n<arg_value>", "</arg_value>", "\n<arg_key>"),
    ),
    QWEN: HERMES,
    LLAMA: CallFormat('{"name": "', '", "parameters": ', "", "}"),
    MISTRAL: CallFormat('[TOOL_CALLS] [{"name": "', '", "arguments": ', '}, {"name": "', "}]"),
    "{% for m in messages %}{{ m.content }}{% endfor %}": None,
    HEAD + TURN + "{{ m.tool_calls }}" + TAIL: None,
    GLM: None,
}


def language(template: str) -> Language:
    return Language(language_notes() | {"atoll.language.chat_template": template})


@pytest.mark.parametrize("template", FORMS, ids=["coder", "tags", "qwen", "llama", "mistral", "none", "no JSON", "glm"])
def test_the_template_shows_how_the_model_writes_calls(template: str) -> None:
    assert language(template).call_format == FORMS[template]


def test_a_model_whose_template_knows_no_functions_is_told_in_words() -> None:
    call = {"id": "123456789", "function": {"name": "weather", "arguments": {"city": "Paris"}}}
    request = read_text_request(
        {
            "tools": TOOLS,
            "messages": [
                {"role": "user", "content": "Rain?"},
                {"role": "assistant", "tool_calls": [call]},
                {"role": "tool", "tool_call_id": "123456789", "content": "yes"},
                {"role": "tool", "tool_call_id": "123456789", "content": "no"},
            ],
        }
    )
    assert request.messages
    question, called, result = in_words(request.messages, request.tools)
    assert '"name": "weather"' in question["content"]
    assert question["content"].endswith("\n\nRain?")
    assert called["content"] == ('<tool_call>\n{"name": "weather", "arguments": {"city": "Paris"}}\n</tool_call>')
    assert result["role"] == "user"
    assert result["content"].count("<tool_response>") == 2
    tokens = language(language_notes()["atoll.language.chat_template"]).prompt(request, 9999)
    assert tokens[0] == START
    assert b'"name": "weather"' in bytes(token for token in tokens if token < 256)


def test_a_special_token_in_a_form_is_one_in_the_grammar() -> None:
    form = CallFormat("<|call|>[", "|", "", "]<|end|>")
    found = grammar_of(form, read_tools({"tools": TOOLS}), {"<|call|>": 7, "<|end|>": END}, None)
    assert 'start: text | text <[7]> "[" calls' in found
    assert f'"]" <[{END}]>' in found


def test_parameters_that_cannot_be_kept_are_refused_by_the_functions_name() -> None:
    schema = {"type": "object", "properties": {"a": {"type": "nothing"}}}
    tools = [*TOOLS, {"type": "function", "function": {"name": "odd", "parameters": schema}}]
    request = read_text_request({"messages": [{"role": "user", "content": ""}], "tools": tools})
    with pytest.raises(UsageError, match="no call can follow the parameters of 'odd'"):
        language(QWEN).grammar(request)
