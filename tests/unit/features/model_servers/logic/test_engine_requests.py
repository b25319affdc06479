"""What vLLM and SGLang get of a request."""

import pytest

from agent.features.model_servers.logic.engine_requests import FIELDS, limit_request
from agent.foundation.errors import UsageError

PICTURE = "data:image/png;base64,AAAA"


def chat(*parts):
    return {"messages": [{"role": "user", "content": [*parts]}]}


@pytest.mark.parametrize("engine", FIELDS)
@pytest.mark.parametrize(
    ("task", "given"),
    [
        ("generate", {"lora_path": "other"}),
        ("generate", {"chat_template": "{{ 1 }}"}),
        ("generate", {"chat_template_kwargs": {"chat_template": "{{ 1 }}"}}),
        ("generate", {"kv_transfer_params": {}}),
        ("generate", {"custom_logit_processor": "80049"}),
        ("generate", {"field_of_a_later_release": 0}),
        ("generate", {"best_of": 2}),
        ("generate", {"prompt": "a", "tools": [{}]}),
        ("generate", chat() | {"prompt": "a"}),
        ("generate", chat({"type": "image_url", "image_url": {"url": "http://localhost/a.png"}})),
        ("generate", chat({"type": "video_url", "video_url": "file:///a.mp4"})),
        ("generate", chat({"type": "audio_url", "audio_url": {"url": "/a.wav"}})),
        ("generate", chat({"image_url": "/a.png"})),
        ("generate", chat({"type": "image_embeds", "image_embeds": "AAAA"})),
        ("generate", {"messages": [{"role": "tool", "content": {"type": "image_url", "image_url": "/a.png"}}]}),
        ("embedding", {"input": [{"image": "/a.png"}]}),
        ("embedding", {"input": [[{"role": "user"}]]}),
        ("embedding", {"input": "a", "lora_path": "other"}),
    ],
)
def test_a_client_reaches_nothing_but_the_model(engine, task, given):
    with pytest.raises(UsageError):
        limit_request(given, engine, task)


@pytest.mark.parametrize("engine", FIELDS)
def test_what_has_no_effect_is_dropped(engine):
    picture = {"type": "image_url", "image_url": {"url": PICTURE}}
    text = {"type": "text", "text": "Hi"}
    request = chat(picture | {"uuid": "theirs"}, text | {"uuid": "theirs", "image_url": "/a.png"})
    request |= {"temperature": 0, "priority": -9, "user": "me", "lora_path": None, "best_of": 1}
    limit_request(request, engine, "generate")
    assert request == chat(picture, text) | {"temperature": 0}


def test_encoders_take_texts_and_tokens():
    embedding = {"input": [[1, 2], [3]]}
    limit_request(embedding, "sglang", "embedding")
    assert embedding == {"input": [[1, 2], [3]]}
    rerank = {"query": "a", "documents": ["b", {"text": "c"}]}
    limit_request(rerank, "vllm", "rerank")
    assert rerank["documents"] == ["b", "c"]
