"""Real clients with only a base URL, against every kind of language model, at a site beside one of a released commit.

``here`` runs in the engine of the site that is asked, and ``far`` in that of the released one. ``gguf`` is the same
model in the site's llama-server, ``converted`` that file in the engine, and ``upstream`` in a llama-server of the
operator. For ``plain-...``, both sites have an upstream with chat completions only.
"""

import json
import re
import socket
import subprocess
import urllib.error
import urllib.request
from base64 import b64decode
from pathlib import Path
from typing import Literal

import pytest
from daemon_cluster import scratch, that_met, wait_for
from huggingface_hub import InferenceClient
from released_sites import released_program
from scripted_model import ANSWER, THOUGHTS, scripted_folder, scripted_gguf

from tests import llama_cpp_programs
from tests.npm_packages import run_module
from tests.unit.drivers.small_model_server import SmallModelServer
from tests.unit.features.language.logic.makers_types import events_in, strictly
from tests.unit.workers.small_encoder import encoder_folder
from tests.unit.workers.tiny_gguf_models import TOKENS as GGUF_TOKENS
from tests.unit.workers.tiny_gguf_models import encoder

pytestmark = [pytest.mark.process, pytest.mark.timeout(600)]
QUESTION = "How warm is the cellar"
HI = [{"role": "user", "content": QUESTION}]
ROOM = {"type": "object", "properties": {"room": {"enum": ["cellar"]}}, "required": ["room"]}
MEASURE = {"name": "measure", "input_schema": ROOM}
both_sites = pytest.mark.parametrize("model", ["here", "far"])
KINDS = ("here", "far", "gguf", "converted", "upstream")
every_kind = pytest.mark.parametrize("model", KINDS)


@pytest.fixture(scope="module")
def server():
    with SmallModelServer("plain") as found:
        yield found


@pytest.fixture(scope="module")
def gguf(tmp_path_factory):
    return scripted_gguf(tmp_path_factory.mktemp("gguf") / "model.gguf")


@pytest.fixture(scope="module")
def llama_url(gguf):
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    options = ("--model", gguf, "--alias", "scripted", "--port", str(port), "--threads", "1", "--log-disable")
    with subprocess.Popen([llama_cpp_programs.program(), *options]) as process:
        yield f"http://127.0.0.1:{port}/v1"
        process.kill()


@pytest.fixture(scope="module")
def sites(server, gguf, llama_url):
    with scratch() as folder:
        program = released_program(folder / "released")

        def settings(site):
            extra = f'[upstreams.{site.name}]\nurl = "{server.url}"\n'
            if site.name == "old":
                site.program = program
            else:
                extra += f'shared_cache = true\n[upstreams.llama]\nurl = "{llama_url}"\nshared_cache = true\n'
                extra += f'[serving.llama_server]\nprogram = "{llama_cpp_programs.program()}"'
            site.configure(extra)

        with that_met({"new": "DE", "old": "FR"}, settings) as found:
            new, source = found[0], str(scripted_folder(folder / "model"))
            for name, place in (("here", "new"), ("far", "old")):
                new.cli("model", "push", source, "--name", name, "--sites", place, "--no-wait")
                new.cli(
                    "model", "push", "plain", "--upstream", place, "--name", f"plain-{name}", "--no-check", "--no-wait"
                )
            for name, *given in (
                ("gguf", gguf, "--as-is"),
                ("converted", gguf, "--convert"),
                ("upstream", "scripted", "--upstream", "llama"),
            ):
                new.cli("model", "push", *map(str, given), "--name", name, "--no-check", "--no-wait")
            for model in (*KINDS, "plain-here", "plain-far"):
                asked = {"model": model, "messages": HI}
                wait_for(lambda asked=asked: post(new, "chat/completions", asked)[0] == 200, 120, model, found)
            yield found


@pytest.fixture
def url(sites, monkeypatch):
    """The address of the new site, which the clients find in the environment."""
    found = f"http://{sites[0].http}"
    for name, value in {
        "OPENAI_BASE_URL": f"{found}/v1",
        "OPENAI_API_KEY": "none",
        "ANTHROPIC_BASE_URL": found,
        "ANTHROPIC_API_KEY": "none",
        "OPENAI_AGENTS_DISABLE_TRACING": "1",  # it would send the conversation to OpenAI
    }.items():
        monkeypatch.setenv(name, value)
    return found


def post(site, path, content, headers=None):
    """Return status, body and headers."""
    request = urllib.request.Request(f"http://{site.http}/v1/{path}", json.dumps(content).encode(), headers or {})
    try:
        answer = urllib.request.urlopen(request, timeout=120)
    except urllib.error.HTTPError as error:
        answer = error
    with answer:
        return answer.status, answer.read(), answer.headers


@every_kind
def test_hugging_faces_client_continues_texts_and_chats(url, model):
    with InferenceClient(f"{url}/v2/models/{model}/ask", token="hf_of_a_login") as client:
        assert client.text_generation("a=", return_full_text=True) == f"a={ANSWER}"
        assert "".join(client.text_generation("a=", stream=True)) == ANSWER
        details = client.text_generation("a=", max_new_tokens=1, details=True).details
        assert (details.finish_reason, details.generated_tokens) == ("length", 1)
        assert client.chat_completion(HI).choices[0].message.content == ANSWER
        form = {"type": "json_schema", "json_schema": {"name": "room", "schema": {"enum": ["cellar"]}}}
        assert '"cellar"' in client.chat_completion(HI, response_format=form).choices[0].message.content


@every_kind
@pytest.mark.usefixtures("url")
@pytest.mark.parametrize("is_stream", [False, True])
async def test_openai_agents_runs_an_agent_with_a_tool(model, is_stream):
    import agents  # noqa: PLC0415 - takes seconds
    import openai  # noqa: PLC0415

    agents.set_tracing_disabled(True)
    rooms = []

    @agents.function_tool
    def measure(room: Literal["cellar"]) -> str:
        """Measure how warm a room is."""
        rooms.append(room)
        return "12 degrees"

    agent = agents.Agent(name="Janitor", instructions="Be brief.", model=model, tools=[measure])
    async with openai.AsyncOpenAI() as client:  # its own would stay open after this event loop
        config = agents.RunConfig(model_provider=agents.OpenAIProvider(openai_client=client))
        if is_stream:
            result = agents.Runner.run_streamed(agent, QUESTION, run_config=config)
            raw = [event.data async for event in result.stream_events() if event.type == "raw_response_event"]
            assert "".join(event.delta for event in raw if event.type == "response.output_text.delta") == ANSWER
        else:
            result = await agents.Runner.run(agent, QUESTION, run_config=config)
    assert (result.final_output, rooms) == (ANSWER, ["cellar"])
    assert result.context_wrapper.usage.input_tokens > len(QUESTION)


@every_kind
@pytest.mark.usefixtures("url")
@pytest.mark.parametrize("provider", ["openai", "anthropic"])
async def test_pydantic_ai_calls_tools_streams_and_gets_objects(model, provider):
    import pydantic  # noqa: PLC0415
    import pydantic_ai  # noqa: PLC0415 - takes seconds

    class Place(pydantic.BaseModel):
        room: Literal["cellar"]

    rooms = []

    def measure(room: Literal["cellar"]) -> str:
        """Measure how warm a room is."""
        rooms.append(room)
        return "12 degrees"

    name = f"{provider}:{model}"
    async with pydantic_ai.Agent(name, instructions="Be brief.", tools=[measure]) as agent:
        assert (await agent.run(QUESTION)).output == ANSWER
        async with agent.run_stream(QUESTION) as result:
            assert "".join([text async for text in result.stream_text(delta=True)]) == ANSWER
    assert rooms == ["cellar", "cellar"]
    async with pydantic_ai.Agent(name, output_type=Place) as agent:
        assert (await agent.run(QUESTION)).output == Place(room="cellar")


@every_kind
@pytest.mark.usefixtures("url")
def test_the_anthropic_package_calls_tools_streams_thinks_and_counts(model):
    import anthropic  # noqa: PLC0415 - takes a second

    asked = {"model": model, "system": "Be brief.", "tools": [MEASURE], "messages": HI}
    with anthropic.Anthropic() as client:
        first = client.messages.create(**asked, max_tokens=200)
        (call,) = first.content
        assert (first.stop_reason, call.name, call.input) == ("tool_use", "measure", {"room": "cellar"})
        read = first.usage.input_tokens + first.usage.cache_read_input_tokens
        assert client.messages.count_tokens(**asked).input_tokens == read
        with client.messages.stream(**asked, max_tokens=200) as stream:
            assert stream.get_final_message().content[0].input == call.input
        result = {"type": "tool_result", "tool_use_id": call.id, "content": "12 degrees"}
        asked["messages"] = [
            *HI,
            {"role": "assistant", "content": first.content},
            {"role": "user", "content": [result]},
        ]
        with client.messages.stream(**asked, max_tokens=200) as stream:
            assert "".join(stream.text_stream) == ANSWER
            assert stream.get_final_message().usage.output_tokens == 4
        thinking = {"type": "adaptive"}
        thought, text = client.messages.create(model=model, messages=HI, max_tokens=20, thinking=thinking).content
        assert (thought.thinking, text.text) == (THOUGHTS, ANSWER)
        assert model in [entry.id for entry in client.models.list()]
        with pytest.raises(anthropic.NotFoundError, match="there is no language model 'other'"):
            client.messages.create(model="other", messages=HI, max_tokens=1)


@pytest.mark.parametrize("model", ["here", "far", "gguf", "converted", "plain-here", "plain-far"])
def test_answers_and_events_have_the_makers_types(sites, model):
    from anthropic.types import Message, RawMessageStreamEvent  # noqa: PLC0415
    from openai.types.responses import Response, ResponseStreamEvent  # noqa: PLC0415

    said = " ".join(QUESTION.split()[::-1]) if model.startswith("plain") else ANSWER

    def body(path, **content):
        status, found, headers = post(sites[0], path, {"model": model, **content})
        assert status == 200, found
        assert headers["Atoll-Served-By"] == ("old" if model.endswith("far") else "new")
        return found

    assert strictly(Response, body("responses", input=QUESTION)).output_text == said
    *_, last = events_in(ResponseStreamEvent, body("responses", input=QUESTION, stream=True))
    assert (last.type, last.response.output_text.strip()) == ("response.completed", said)
    assert last.response.usage.input_tokens > 0
    assert strictly(Message, body("messages", messages=HI, max_tokens=9)).content[0].text == said
    events = events_in(RawMessageStreamEvent, body("messages", messages=HI, max_tokens=9, stream=True))
    assert "".join(event.delta.text for event in events if event.type == "content_block_delta").strip() == said
    counted = json.loads(body("responses/input_tokens", input=QUESTION))
    assert counted == {"object": "response.input_tokens", "input_tokens": last.response.usage.input_tokens}


@pytest.mark.usefixtures("url")
def test_vercels_ai_sdk_has_conversations_with_tools(monkeypatch):
    monkeypatch.setenv("MODELS", ",".join(KINDS))
    source = Path(__file__).with_name("ai_sdk_conversations.mjs").read_text()
    found = json.loads(run_module(source))
    wanted = {"texts": [ANSWER] * 3, "rooms": ["cellar"] * 2}
    assert len(found) == 6 * len(KINDS)
    assert {name: answer for name, answer in found.items() if answer != wanted} == {}


@pytest.fixture(scope="module")
def two_tokens(sites):
    return [token(sites[0], name, "infer:*") for name in ("own", "other")]


@every_kind
def test_a_reference_stands_for_an_item_only_with_the_same_token(sites, two_tokens, model):
    new = sites[0]
    own, other = two_tokens
    chosen = {"Atoll-Request-Id": "same", **own}

    def answer(headers=own, path="responses", **content):
        status, body, _ = post(new, path, {"model": model, **content}, headers)
        return status, json.loads(body)

    item, second = (answer(chosen, input=HI)[1]["output"][-1] for _ in range(2))
    assert item["id"] != second["id"]
    whole, named = ([*HI, entry, *HI] for entry in (item, {"type": "item_reference", "id": item["id"]}))
    counted = answer(path="responses/input_tokens", input=named)
    assert counted == answer(path="responses/input_tokens", input=whole)
    assert counted[0] == answer(input=named)[0] == 200
    for headers in (other, {}):
        status, found = answer(headers, input=named)
        assert (status, "store: false" in found["error"]["message"]) == (400, True)
    unstored = answer(input=HI, store=False)[1]["output"][-1]
    assert answer(input=[*HI, {"id": unstored["id"]}, *HI])[0] == 400


def token(site, name, scope):
    """Return the header for a new token, once the site accepts it."""
    made = site.cli("app", "token", "create", name, "--scope", scope).stdout
    key = {"x-api-key": re.search(r"atoll_[\w-]{43}", made)[0]}
    wait_for(lambda: post(site, "responses", {}, key)[0] != 401, 30, "the token", [site])
    return key


@pytest.mark.parametrize(
    ("model", "path"),
    [
        (model, path)
        for model in KINDS
        for path in ("messages", "responses", "chat/completions")
        if (model, path) != ("far", "chat/completions")  # the released worker would have to join them
    ],
)
def test_consecutive_turns_of_the_user_are_joined(sites, model, path):
    def read_tokens(*texts):
        turns = [{"role": "user", "content": text} for text in texts]
        asked = {"model": model, "input" if path == "responses" else "messages": turns}
        status, body, _ = post(sites[0], path, asked | ({"max_tokens": 9} if path == "messages" else {}))
        assert status == 200, body
        usage = json.loads(body)["usage"]
        return usage.get("prompt_tokens") or usage["input_tokens"] + usage.get("cache_read_input_tokens", 0)

    assert read_tokens("Here is the file.", "Sum it up.") == read_tokens("Here is the file.\nSum it up.")


@pytest.fixture(scope="module")
def messages(sites):
    """Of one client, because each new one loads all certificate authorities."""
    import anthropic  # noqa: PLC0415 - takes a second

    with anthropic.Anthropic(base_url=f"http://{sites[0].http}", api_key="none") as client:
        yield client.messages


@pytest.mark.parametrize("model", ["here", "gguf", "converted", "upstream"])
@pytest.mark.parametrize(
    ("stops", "tokens", "wanted"),
    [
        (["x", " Take"], 9, ("It is cold.", "stop_sequence", " Take")),
        (["is cold. Ta"], 9, ("It ", "stop_sequence", "is cold. Ta")),
        (["It"], 9, ("", "stop_sequence", "It")),
        (["coat.!"], 9, (ANSWER, "end_turn", None)),
        (["cold.!"], 2, ("It is cold.", "max_tokens", None)),
    ],
)
def test_a_stop_sequence_is_named(messages, model, stops, tokens, wanted):
    asked = {"model": model, "messages": HI, "max_tokens": tokens, "stop_sequences": stops}
    asked["thinking"] = {"type": "disabled"}  # an upstream has its own default
    with messages.stream(**asked) as stream:
        counted = messages.count_tokens(model=model, messages=HI).input_tokens
        for message in (stream.get_final_message(), messages.create(**asked)):
            assert (message.content[0].text, message.stop_reason, message.stop_sequence) == wanted
            assert message.usage.input_tokens + message.usage.cache_read_input_tokens == counted
            assert message.usage.output_tokens > 0


@pytest.mark.parametrize("model", ["here", "gguf", "converted", "upstream"])
def test_stop_sequences_leave_a_call_whole(sites, model):
    asked = {"model": model, "messages": HI, "max_tokens": 99, "tools": [MEASURE], "stop_sequences": ["END"]}
    found = json.loads(post(sites[0], "messages", asked)[1])
    assert (found["stop_reason"], found["content"][0]["input"]) == ("tool_use", {"room": "cellar"})


@pytest.mark.parametrize("model", ["here", "gguf", "converted", "upstream"])
def test_a_prompt_that_is_too_long_is_counted(sites, model):
    long = [{"role": "user", "content": "a" * 3000}]
    for path, name in (("messages/count_tokens", "messages"), ("responses/input_tokens", "input")):
        status, body, _ = post(sites[0], path, {"model": model, name: long})
        assert status == 200, body
        assert 3000 < json.loads(body)["input_tokens"] < 3100
    status, body, _ = post(sites[0], "messages", {"model": model, "messages": long, "max_tokens": 9})
    assert (status, json.loads(body)["error"]["type"]) == (400, "invalid_request_error")
    assert model == "upstream" or "prompt is too long" in json.loads(body)["error"]["message"]


@pytest.fixture(scope="module")
def openais_vocabulary():
    import tiktoken  # noqa: PLC0415

    source = 'import all from "js-tiktoken/ranks/cl100k_base"; console.log(JSON.stringify(all))'
    given = json.loads(run_module(source))
    ranks = {b64decode(token): at for at, token in enumerate(given["bpe_ranks"].split()[2:])}
    found = tiktoken.Encoding("cl100k_base", pat_str=given["pat_str"], mergeable_ranks=ranks, special_tokens={})
    assert found.encode("hello world") == [15339, 1917]
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(tiktoken.registry.ENCODINGS, "cl100k_base", found)
        yield


@pytest.mark.usefixtures("url", "openais_vocabulary")
@pytest.mark.parametrize("kind", ["folder", "gguf"])
def test_langchain_is_told_the_setting_with_which_it_sends_texts(sites, tmp_path, kind):
    import openai  # noqa: PLC0415
    from langchain_openai import OpenAIEmbeddings  # noqa: PLC0415 - takes seconds

    name = f"vectors-{kind}"
    source = encoder_folder(tmp_path) if kind == "folder" else encoder(tmp_path / "m.gguf", has_marks=True)
    sites[0].cli("model", "push", str(source), "--name", name, "--no-check")

    def vector(given):
        return json.loads(post(sites[0], "embeddings", {"model": name, "input": given})[1])["data"][0]["embedding"]

    for text in ("%", "hello world"):  # both models have OpenAI's id of the first
        with pytest.raises(openai.BadRequestError, match="check_embedding_ctx_length=False"):
            OpenAIEmbeddings(model=name).embed_query(text)
    texts = OpenAIEmbeddings(model=name, check_embedding_ctx_length=False)
    assert texts.embed_query("the") == pytest.approx(vector("the"))
    own = [2, 4, 3] if kind == "folder" else [0, *map(GGUF_TOKENS.index, "the"), 1]
    assert vector(own) == pytest.approx(vector("the"))


@both_sites
def test_a_list_of_prompts_and_parameters_without_effect_are_taken(sites, model):
    asked = {"model": model, "prompt": ["a=", "b", "c="], "n": 2, "prompt_cache_options": {"mode": "implicit"}}
    found = json.loads(post(sites[0], "completions", asked)[1])
    texts = [ANSWER, ANSWER, "", "", ANSWER, ANSWER]
    assert [(choice["index"], choice["text"]) for choice in found["choices"]] == [*enumerate(texts)]
    assert found["usage"]["prompt_tokens"] == 8
    status, body, _ = post(sites[0], "completions", asked | {"prompt": ["a", "a" * 3000]})
    assert (status, json.loads(body)["error"]["code"]) == (400, "context_length_exceeded")


def test_a_harness_rates_a_batch_of_given_answers(sites):
    asked = {"model": "here", "prompt": [[97, 61, 258], [97, 61, 98]], "echo": True, "logprobs": 1, "max_tokens": 1}
    likely, unlikely = json.loads(post(sites[0], "completions", asked)[1])["choices"]
    assert likely["text"] == "a=It is cold."
    assert likely["logprobs"]["token_logprobs"][2] == pytest.approx(0, abs=1e-3)
    assert unlikely["logprobs"]["token_logprobs"][2] == pytest.approx(-60, abs=1e-3)
    assert unlikely["logprobs"]["top_logprobs"][2].keys() == {"It is"}


@pytest.mark.parametrize("path", ["responses", "messages"])
def test_tokens_residency_audit_and_metrics_apply(sites, path):
    new = sites[0]
    asked = {"model": "far", **({"input": "a"} if path == "responses" else {"messages": HI})}
    made = new.cli("app", "token", "create", path, "--scope", "infer:far").stdout
    key = {"x-api-key": re.search(r"atoll_[\w-]{43}", made)[0], "Authorization": "Bearer none"}
    label = ["FR", "DE" if path == "responses" else "IT"]
    named = {**key, "Atoll-Residency": ",".join(label)}

    def audited():
        rows = new.json("audit", "report")["rows"]
        return sum(row["entries"] for row in rows if row["label"] == label)

    wait_for(lambda: post(new, path, asked, named)[0] == 200, 30, "the token", sites)
    for model, headers, status, kind in (
        ("here", key, 403, "permission_error"),
        ("far", {"x-api-key": "atoll_" + "a" * 43}, 401, "authentication_error"),
        ("far", {**key, "Atoll-Residency": "DE"}, 403, "permission_error"),
    ):
        found, body, _ = post(new, path, asked | {"model": model}, headers)
        assert (found, json.loads(body)["error"]["type"]) == (status, kind)
        assert ("type" in json.loads(body)) == (path == "messages")
    wait_for(lambda: audited() > 0, 30, "the entry", sites)
    with urllib.request.urlopen(f"http://{new.http}/metrics", timeout=60) as metrics:
        assert f'application="{path}"'.encode() in metrics.read()


def test_the_503_says_that_the_upstream_is_down(sites, server):
    server.stop()
    try:
        for model, told in (("plain-here", "Connection refused"), ("plain-far", "upstream model server is down")):

            def says_so(model=model, told=told):
                status, body, _ = post(sites[0], "responses", {"model": model, "input": "a"})
                return status == 503 and told in json.loads(body)["error"]["message"]

            wait_for(says_so, 60, model, sites)
    finally:
        server.start()
