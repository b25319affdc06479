"""What ``transformers serve`` would drop of a request, by the model's files."""

import pytest

from agent.features.model_servers.workers.engines.transformers_model import read_model
from agent.foundation.errors import UsageError

TEMPLATE = "{% if tools %}{% endif %}{% for message in messages %}{{ message.tool_calls }}{% endfor %}"
WITH_TOOL = {"tools": [{"type": "function", "function": {"name": "ring"}}]}
WITH_IMAGE = {"messages": [None, {"content": ["text", {"type": "image_url"}]}]}


def test_tools_need_a_parser_that_the_engine_or_the_model_brings(tmp_path):
    tokenizer = {}
    read_model(tmp_path, {"model_type": "qwen3_moe"}, tokenizer, TEMPLATE).check(WITH_TOOL)
    with pytest.raises(UsageError, match="calls as text"):
        read_model(tmp_path, {"model_type": "llama"}, tokenizer, TEMPLATE).check(WITH_TOOL)
    tokenizer["response_template"] = {"fields": {"tool_calls": {}}}
    read_model(tmp_path, {"model_type": "llama"}, tokenizer, TEMPLATE).check(WITH_TOOL)


def test_tools_need_a_template_that_knows_them(tmp_path):
    with pytest.raises(UsageError, match="does not know them"):
        read_model(tmp_path, {"model_type": "qwen3"}, {}, "{{ messages }}").check(WITH_TOOL)


def test_images_need_a_processor(tmp_path):
    with pytest.raises(UsageError, match="image_url is not supported"):
        read_model(tmp_path, {}, {}, "").check(WITH_IMAGE)
    (tmp_path / "preprocessor_config.json").write_text("{}")
    read_model(tmp_path, {}, {}, "").check(WITH_IMAGE)
