"""Which parsers a model's chat template gets."""

import pytest

from agent.features.model_servers.logic.engine_parsers import REASONING_PARSER, TOOL_PARSER, ChatFacts, choose_parsers
from tests.unit.features.model_servers.chat_formats import FAMILIES, HERMES


def choose(engine: str, facts: ChatFacts) -> str:
    parsers = choose_parsers(engine, facts)
    return f"{parsers.get(TOOL_PARSER, '')} {parsers.get(REASONING_PARSER, '')}"


@pytest.mark.parametrize("name", FAMILIES)
def test_a_template_gets_the_parsers_of_its_format(name):
    family = FAMILIES[name]
    assert (choose("vllm", family.facts), choose("sglang", family.facts)) == (family.vllm, family.sglang)


@pytest.mark.parametrize("statement", ["", "{% if 'tools' in message and message.tools %}{% endif %}"])
def test_a_template_that_ignores_the_tools_of_a_request_gets_no_tool_parser(statement):
    assert choose_parsers("vllm", ChatFacts(f"{statement} Use your tools. {HERMES}")) == {}


def test_a_parser_that_would_fail_on_the_tokenizer_is_not_chosen():
    assert choose_parsers("vllm", FAMILIES["DeepSeek R1"].facts._replace(tokens=frozenset())) == {}


def test_formats_that_the_engines_have_built_in_need_no_template():
    assert choose("vllm", ChatFacts("", architecture="GptOssForCausalLM")) == "openai openai_gptoss"
    assert choose("sglang", ChatFacts("", architecture="DeepseekV32ForCausalLM")) == "deepseekv32 deepseek-v3"
    assert choose("vllm", ChatFacts("", has_mistral_tokenizer=True)) == "mistral "
