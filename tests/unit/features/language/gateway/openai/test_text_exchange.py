"""An upstream's body and headers, as the client gets them."""

from types import SimpleNamespace

from aiohttp import web

from agent.features.language.gateway.openai.text_exchange import headers_of, pass_binary
from agent.gateway.core.inference_dataclasses import InferenceResponse


def test_a_binary_answer_gets_its_body_and_only_the_allowed_headers():
    response = web.Response(content_type="application/json")
    headers = '{"content-type":"application/octet-stream","metadata":"{}","set-cookie":"a"}'
    assert not pass_binary('{"written":"{}"}', response)
    assert pass_binary(f'{{"binary":"AP8=","headers":{headers}}}', response)
    assert response.body == b"\x00\xff"
    assert {name.lower(): value for name, value in response.headers.items()} == {
        "content-type": "application/octet-stream",
        "metadata": "{}",
    }


def test_the_retry_after_of_a_server_replaces_the_estimate_of_the_site():
    asked = SimpleNamespace(id="a", is_fallback=False)
    for body, expected in ((b'{"error":"busy","retry_after":7}', "7"), (b'{"error":"busy"}', "1"), (b"no", "1")):
        assert headers_of(asked, InferenceResponse(503, body, None, "hub", "1"))["Retry-After"] == expected
