"""Requests for an adapter at real sites that do not serve it, one of which runs release 0.5."""

import csv
from collections.abc import Iterator

import anthropic
import openai
import pytest
from daemon_cluster import Daemon, that_met, wait_for
from released_sites import RELEASE_0_5, released_program

from tests.llama_cpp_programs import program
from tests.unit.features.model_servers.peft_folders import save_adapter
from tests.unit.workers.tiny_gguf_models import generator

pytestmark = [pytest.mark.process, pytest.mark.timeout(600)]
CHAT = [{"role": "user", "content": "Once upon"}]


@pytest.fixture(scope="module")
def sites(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Daemon]]:
    """Only Berlin has llama-server."""
    hosts = []

    def settings(site: Daemon) -> None:
        hosts.append(site.host)
        if site.name == "rome":
            site.program = released_program(site.folder / "released", RELEASE_0_5)
            site.configure(f'[discovery]\nseeds = ["{hosts[0]}:7411"]')
        else:
            found = program() if site.name == "berlin" else ""
            site.configure(f'[serving]\nthreads = 1\n[serving.llama_server]\nprogram = "{found}"')

    folder = tmp_path_factory.mktemp("models")
    with that_met({"berlin": "DE", "paris": "FR", "rome": "IT"}, settings) as every:
        berlin = every[0]
        base = generator(folder / "base.gguf", "llama")
        berlin.cli("model", "push", str(base), "--name", "base", "--engine", "llama-server", "--everywhere")
        berlin.cli("model", "push", str(save_adapter(folder / "adapter")), "--name", "tuned", "--base", "base")
        yield every


def connect(site: Daemon, token: str = "none") -> openai.OpenAI:
    return openai.OpenAI(base_url=f"http://{site.http}/v1", api_key=token, max_retries=8)


def chat(client: openai.OpenAI, model: str) -> str:
    return (
        client.chat.completions.create(model=model, messages=CHAT, temperature=0, max_tokens=12)
        .choices[0]
        .message.content
    )


def test_sites_without_the_base_forward_every_form_of_request(sites: list[Daemon]) -> None:
    berlin, paris, rome = sites
    with connect(berlin) as client:
        expected = chat(client, "tuned")
        assert expected != chat(client, "base")
    assert "does not serve its base model base" in paris.cli("model", "status", "tuned").stdout
    for site in (paris, rome):
        with connect(site) as client, anthropic.Anthropic(base_url=f"http://{site.http}", api_key="none") as other:
            wait_for(lambda: "tuned" in {model.id for model in client.models.list()}, 30, of=[site])
            assert chat(client, "tuned") == expected
            asked = {"model": "tuned", "temperature": 0}
            chunks = client.chat.completions.create(**asked, messages=CHAT, max_tokens=12, stream=True)
            assert "".join(choice.delta.content or "" for chunk in chunks for choice in chunk.choices) == expected
            assert client.responses.create(**asked, input=CHAT, max_output_tokens=12).output_text == expected
            events = client.responses.create(**asked, input=CHAT, max_output_tokens=12, stream=True)
            assert "".join(event.delta for event in events if event.type == "response.output_text.delta") == expected
            asked = {"model": "tuned", "messages": CHAT, "max_tokens": 12, "extra_body": {"temperature": 0}}
            assert other.messages.create(**asked).content[0].text == expected
            with other.messages.stream(**asked) as stream:
                assert stream.get_final_text() == expected


def test_rights_and_usage_are_the_adapters_own(sites: list[Daemon]) -> None:
    berlin, *_ = sites
    token = berlin.json("app", "token", "create", "shop", "--scope", "infer:tuned")["token"]
    with connect(berlin, token) as shop, connect(berlin) as anyone:
        assert chat(shop, "tuned")
        with pytest.raises(openai.PermissionDeniedError):
            chat(shop, "base")
        assert [(model.id, getattr(model, "parent", "")) for model in shop.models.list()] == [("tuned", "")]
        assert anyone.models.retrieve("tuned").parent == "base"

    def list_used() -> set[str]:
        rows = csv.DictReader(berlin.cli("usage", "--since", "yesterday", "--csv", ok=False).stdout.splitlines())
        return {row["model"] for row in rows if row["application"] == "shop" and row["outcome"] == "completed"}

    assert wait_for(list_used, 30, of=[berlin]) == {"tuned"}


def test_a_request_wakes_the_base(sites: list[Daemon]) -> None:
    berlin, paris, _ = sites
    berlin.cli("model", "deploy", "base", "--replicas-min", "0", "--replicas-max", "1", "--idle", "10s")
    wait_for(lambda: not berlin.get("/1/status")["models"], 60, of=[berlin])
    wait_for(lambda: "berlin" not in paris.cli("model", "list").stdout, 30, of=[paris])
    with connect(paris) as client:
        assert chat(client.with_options(max_retries=0), "tuned")
