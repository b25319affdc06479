"""Real sites that serve GGUF files with the real llama-server, beside sites that lack it."""

import http.client
import json
import os
import signal
import subprocess
from base64 import b64encode
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import anthropic
import openai
import psutil
import pytest
from daemon_cluster import Daemon, that_met, wait_for
from released_sites import released_program

from tests.llama_cpp_programs import continuation, program, split
from tests.unit.workers.picture_files import FILES
from tests.unit.workers.tiny_gguf_models import WIDTH, about, encoder, generator, picture, projector

pytestmark = [pytest.mark.process, pytest.mark.timeout(900)]
WITH = {"berlin", "munich"}
PROMPT, TOKENS = "Once upon", 12
CHECK_BYTES_MAX = 8000


@pytest.fixture(scope="module")
def sites() -> Iterator[list[Daemon]]:
    """Paris has no llama-server, and Rome runs the release."""

    hosts = []

    def settings(site: Daemon) -> None:
        hosts.append(site.host)
        if site.name == "rome":
            site.program = released_program(site.folder / "released")
            site.configure(f'[discovery]\nseeds = ["{hosts[0]}:7411"]')
        else:
            found = program() if site.name in WITH else ""
            site.configure(f'[serving]\nthreads = 1\n[serving.llama_server]\nprogram = "{found}"')

    with that_met({"berlin": "DE", "munich": "DE", "paris": "FR", "rome": "IT"}, settings) as every:
        yield every


def ask(site: Daemon, model: str, headers: dict | None = None, **request: Any) -> tuple[int, str, str]:
    """Status, name of the site that answered, and the answer."""
    path = "/v1/chat/completions" if "messages" in request else "/v1/completions"
    question = {"model": model, "temperature": 0, "max_tokens": TOKENS, **(request or {"prompt": PROMPT})}
    connection = http.client.HTTPConnection(site.host, 8000, timeout=120)
    connection.request("POST", path, json.dumps(question), headers or {})
    response = connection.getresponse()
    text = response.read().decode()
    connection.close()
    return response.status, response.headers.get("Atoll-Served-By", ""), text


def written(site: Daemon, model: str) -> tuple[str, str]:
    """Who continues the prompt, and how. On a busy machine, a site may be passed over for a moment."""
    wait_for(lambda: ask(site, model)[0] == 200, 30, of=[site])
    status, served_by, text = ask(site, model)
    assert status == 200, text
    return served_by, json.loads(text)["choices"][0]["text"]


def wait_until_ready(sites: list[Daemon], model: str, names: set[str]) -> None:
    def ready(site: Daemon) -> set[str]:
        rows = [row for row in site.get("/1/models")["models"] if row["name"] == model][-1:]
        return {place["name"] for row in rows for place in row["sites"] if place["state"] == "ready"}

    wait_for(lambda: all(ready(site) == names for site in sites), 60, of=sites)


def server_of(site: Daemon, model: str) -> psutil.Process:
    """Wait for a server that has loaded the model.

    A model stays ready while its worker restarts, and a new worker first runs the program to list the devices.
    """

    def loaded() -> psutil.Process | None:
        (child,) = psutil.Process(site.pid_of(f"gguf {model}")).children()
        *_, option, address = child.cmdline()
        # The socket's folder is deleted once the model is loaded.
        return child if option == "--host" and not Path(address).parent.exists() else None

    return wait_for(loaded, 60, of=[site])


def suspend(server: psutil.Process) -> None:
    """Stop all threads: the others go on until the first has had the CPU time to take the signal."""
    server.suspend()
    wait_for(lambda: server.status() == psutil.STATUS_STOPPED)


def has_request(worker: psutil.Process) -> bool:
    """Whether the worker has sent a request, and not only a check, that its stopped server has not read."""
    sockets = subprocess.run(["ss", "-xnpH"], capture_output=True, text=True, check=True).stdout
    rows = (line.split() for line in sockets.splitlines() if f"pid={worker.pid}," in line)
    return any(row[0] == "u_str" and int(row[3]) > CHECK_BYTES_MAX for row in rows)


def blob(site: Daemon, digest: str) -> Path:
    return site.state_dir / "blobs/data" / digest


def test_a_model_in_parts_reads_pictures_for_every_site(sites: list[Daemon], tmp_path: Path) -> None:
    berlin, _, paris, rome = sites
    whole = generator(tmp_path / "gemma.gguf")
    parts, expected = split(whole, 8), continuation(whole, PROMPT, TOKENS)
    projector(parts[0].with_name("mmproj.gguf"))
    push = "model", "push", str(parts[0].parent), "--name", "gemma", "--everywhere"
    told = berlin.cli(*push)
    assert "where llama-server runs it as it is" in told.stdout
    assert "there is no llama-server at paris, rome" in told.stderr
    assert "published already" in berlin.cli(*push).stdout
    wait_until_ready(sites, "gemma", WITH)
    (row,) = berlin.get("/1/models", model="gemma")["models"]
    assert len(row["more_files"]) == len(parts) - 1 > 8
    for site in (berlin, paris):
        listed = site.cli("model", "list").stdout
        assert all(f"{name} refused (it has no llama-server" in listed for name in ("paris", "rome"))
    for site in (paris, rome):
        assert not blob(site, row["digest"]).exists()
        served_by, text = written(site, "gemma")
        assert (served_by in WITH, text) == (True, expected)
    assert ask(paris, "gemma", {"Atoll-Residency": "FR"})[0] in (403, 503)
    status, _, text = ask(paris, "gemma", messages=about(picture("red")), stream=True)
    assert (status, text.endswith("data: [DONE]\n\n")) == (200, True), text
    status, _, text = ask(paris, "gemma", messages=about(f"http://{paris.http}/v2/health/live"))
    assert (status, "fetches nothing" in text) == (400, True)
    shown = [{"role": "user", "content": [{"type": "input_image", "image_url": picture("red")}]}]
    with (
        openai.OpenAI(base_url=f"http://{paris.http}/v1", api_key="none") as client,
        client.responses.stream(model="gemma", input=shown, temperature=0, max_output_tokens=TOKENS) as events,
    ):
        *_, last = events  # it fails on the server's own events
    assert last.response.usage.output_tokens > 0
    (tmp_path / "catalog.toml").write_text(exported := berlin.cli("get").stdout)
    assert row["more_files"][0] in exported
    berlin.cli("diff", str(tmp_path / "catalog.toml"))


def test_the_clients_of_responses_and_messages_get_what_a_chat_completion_writes(
    sites: list[Daemon], tmp_path: Path
) -> None:
    berlin, _, paris, _ = sites
    files = generator(tmp_path / "m.gguf"), projector(tmp_path / "p.gguf")
    berlin.cli("model", "push", str(files[0]), "--projector", str(files[1]), "--name", "seeing")
    written(paris, "seeing")
    url = picture("red")
    chat = json.loads(ask(paris, "seeing", messages=about(url, "Hm?"), max_tokens=16)[2])
    expected = chat["choices"][0]["message"]["content"]
    assert len(expected) == 16
    with openai.OpenAI(base_url=f"http://{paris.http}/v1", api_key="none") as client:
        parts = [{"type": "input_image", "image_url": url}, {"type": "input_text", "text": "Hm?"}]
        asked = {
            "model": "seeing",
            "input": [{"role": "user", "content": parts}],
            "temperature": 0,
            "max_output_tokens": 16,
        }
        response = client.responses.create(**asked)
        assert (response.output_text, response.usage.input_tokens) == (expected, chat["usage"]["prompt_tokens"])
        events = client.responses.create(**asked, stream=True)
        assert "".join(event.delta for event in events if event.type == "response.output_text.delta") == expected
    with anthropic.Anthropic(base_url=f"http://{paris.http}", api_key="none") as client:

        def answer(source: dict) -> str:
            parts = [{"type": "image", "source": source}, {"type": "text", "text": "Hm?"}]
            messages = [{"role": "user", "content": parts}]
            with client.messages.stream(
                model="seeing", messages=messages, max_tokens=16, extra_body={"temperature": 0}
            ) as stream:
                return stream.get_final_text()

        why = {"model": "seeing", "messages": [{"role": "user", "content": "Why?"}]}
        default, off, on = (
            client.messages.count_tokens(**why, **more).input_tokens
            for more in ({}, {"thinking": {"type": "disabled"}}, {"thinking": {"type": "adaptive"}})
        )
        assert default == off > on
        source = {"type": "base64", "media_type": "image/png", "data": url.partition(",")[2]}
        assert answer(source) == expected
        same = ("grey", "WebP", "16 bits on its side")
        assert len({answer({**source, "data": b64encode(FILES[kind]).decode()}) for kind in same}) == 1
        with pytest.raises(anthropic.BadRequestError, match="fetches nothing"):
            answer({"type": "url", "url": f"http://{paris.http}/v2/health/live"})
        with pytest.raises(anthropic.BadRequestError, match="image 1 cannot be read"):
            answer({**source, "data": "AAAA"})


def test_a_model_survives_the_end_of_its_servers_and_a_damaged_file(sites: list[Daemon], tmp_path: Path) -> None:
    berlin, munich, paris, _ = sites
    whole = generator(tmp_path / "phi.gguf", "phi3")
    parts, expected = split(whole, 15), continuation(whole, PROMPT, TOKENS)
    berlin.cli("model", "push", str(parts[0]), "--name", "phi", "--sites", "berlin,munich")
    wait_until_ready(sites, "phi", WITH)
    (row,) = berlin.get("/1/models", model="phi")["models"]
    killed = server_of(berlin, "phi:1")
    killed.kill()
    status, _, text = ask(berlin, "phi")
    assert (status, expected in text) == (200, True), text
    berlin.wait_for_log("llama-server has ended (killed by SIGKILL), and is started again")
    wait_until_ready(sites, "phi", WITH)
    assert server_of(berlin, "phi:1").pid != killed.pid

    # A request that crashes a server is not tried at the next one.
    servers = {site: server_of(site, "phi:1") for site in (berlin, munich)}
    for server in servers.values():
        suspend(server)
    with ThreadPoolExecutor() as pool:
        asked = pool.submit(ask, berlin, "phi", prompt=PROMPT, user="x" * 2 * CHECK_BYTES_MAX)
        (chosen,) = wait_for(
            lambda: [site for site, process in servers.items() if has_request(process.parent())], 30, of=sites
        )
        servers[chosen].send_signal(signal.SIGABRT)
        for server in servers.values():
            server.resume()
        status, _, text = asked.result()
    assert (status, "has crashed the model's engine" in text) == (400, True), text
    assert expected in ask(chosen, "phi", prompt=PROMPT, seed=1)[2]  # the same request would be refused
    for site, server in servers.items():
        assert (server_of(site, "phi:1") == server) == (site is not chosen)
    # Three failures in a row may have ejected the site, which then is failing until it has answered.
    wait_for(lambda: ask(chosen, "phi", prompt=PROMPT, seed=1)[:2] == (200, chosen.name), 60, of=sites)
    wait_until_ready(sites, "phi", WITH)

    # The server fails to start again, so the site checks the files and fetches the damaged one.
    suspend(server := server_of(berlin, "phi:1"))  # it would crash by itself if it read the missing part
    os.truncate(damaged := blob(berlin, row["more_files"][-1]), 100)
    server.kill()
    wait_for(lambda: damaged.exists() and damaged.stat().st_size > 100, 60, of=sites)
    wait_until_ready(sites, "phi", WITH)

    orphan = server_of(munich, "phi:1")
    munich.kill()
    wait_for(lambda: not orphan.is_running() or orphan.status() == psutil.STATUS_ZOMBIE, 30)
    assert written(paris, "phi") == ("berlin", expected)
    munich.wait_for_orphans()
    munich.start().wait_ready()
    wait_until_ready(sites, "phi", WITH)


def test_one_application_has_the_ram_cache_until_a_second_one_comes(sites: list[Daemon], tmp_path: Path) -> None:
    berlin = sites[0]
    berlin.cli("model", "push", str(generator(tmp_path / "a.gguf", "llama")), "--name", "lone", "--sites", "berlin")
    wait_until_ready([berlin], "lone", {"berlin"})

    def count_cached(application: str, letter: str) -> int:
        status, _, text = ask(berlin, "lone", {"Atoll-Application": application}, prompt=letter * 60)
        assert status == 200, text
        return json.loads(text)["timings"]["cache_n"]

    letters = "abcdefghij"  # more conversations than slots
    assert max(count_cached("acme", letter) for letter in letters) < 10
    assert min(count_cached("acme", letter) for letter in letters) > 50
    with ThreadPoolExecutor(3) as pool:
        assert max(pool.map(partial(count_cached, "bolt"), letters)) < 10
    assert count_cached("acme", "y") < 10
    wait_for(lambda: server_of(berlin, "lone:1").environ()["LLAMA_ARG_CACHE_RAM"] == "0", 30, "it restarts", [berlin])
    assert count_cached("acme", "z") < 10
    assert count_cached("bolt", "z") < 10
    assert count_cached("bolt", "z") > 50


def test_a_file_is_converted_unless_all_of_its_sites_have_llama_server(sites: list[Daemon], tmp_path: Path) -> None:
    berlin, _, paris, _ = sites
    path = generator(tmp_path / "llama.gguf", "llama")
    told = berlin.cli("model", "push", str(path), "--name", "converted", "--sites", "paris")
    assert "it is converted, because there is no llama-server at paris" in told.stderr
    assert written(paris, "converted")[0] == "paris"
    berlin.cli("model", "push", str(path), "--name", "plain")
    assert berlin.model("plain", "1")["providers"] == ["llama-server"]
    other = generator(tmp_path / "phi.gguf", "phi3")
    told = berlin.cli("model", "push", str(other), "--name", "other", "--sites", "paris", ok=False)
    assert (told.returncode, "install llama.cpp's llama-server" in told.stderr) == (1, True)


def test_an_encoder_embeds_and_refuses_a_text_that_is_too_long(sites: list[Daemon], tmp_path: Path) -> None:
    berlin = sites[0]
    berlin.cli("model", "push", str(encoder(tmp_path / "bert.gguf")), "--name", "bert")
    client = openai.OpenAI(base_url=f"http://{berlin.http}/v1", api_key="none")
    with client:
        assert len(client.embeddings.create(model="bert", input="a").data[0].embedding) == WIDTH
        with pytest.raises(openai.BadRequestError) as caught:
            client.embeddings.create(model="bert", input="b" * 600)
    assert caught.value.code == "context_length_exceeded"


def test_replicas_go_to_sites_that_have_it_and_a_rollout_takes_back_what_they_cannot_load(
    sites: list[Daemon], tmp_path: Path
) -> None:
    berlin, _, paris, _ = sites
    good, unknown = generator(tmp_path / "a.gguf", "qwen3moe"), generator(tmp_path / "b.gguf", "qwen9")
    berlin.cli("model", "push", str(good), "--name", "moe", "--replicas", "2")
    wait_until_ready(sites, "moe", WITH)
    (tmp_path / "waves.toml").write_text('[deployment.moe]\nversion = "1"\n[deployment.moe.rollout]\nobserve_s = 1.0\n')
    berlin.cli("apply", str(tmp_path / "waves.toml"), "--yes")
    told = berlin.cli("model", "push", str(unknown), "--name", "moe", ok=False)
    assert (told.returncode, "unknown model architecture: 'qwen9'" in told.stderr) == (1, True)
    berlin.cli("model", "push", str(unknown), "--name", "moe", "--no-check")
    wait_for(lambda: any("was taken back" in site.cli("status", ok=False).stdout for site in sites[:2]), 60, of=sites)
    assert written(paris, "moe")[1] == continuation(good, PROMPT, TOKENS)
