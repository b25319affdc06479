"""Two real sites, each with one pretended GPU and a stand-in for vLLM, change a model's version under requests."""

import http.client
import json
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
from daemon_cluster import Daemon, that_met, wait_for

from tests.stand_in_cuda import atoll_for_cuda, build_cuda
from tests.stand_in_engine import install_stand_in
from tests.unit.features.model_servers.peft_folders import save_folder

pytestmark = [pytest.mark.process, pytest.mark.timeout(300)]

REQUEST = json.dumps({"model": "chat", "messages": [{"role": "user", "content": "Hi"}], "max_tokens": 20})
SETTINGS = """
[hardware]
profile = "generic-nvidia"

[engines.vllm]
program = "{}"
variables = ["STAND_IN_LOAD_S=2", "STAND_IN_TOKEN_S=0.02"]
"""


def ask(site: Daemon) -> tuple[int, str | None, str]:
    """Return the status, ``Retry-After`` and the body."""
    with closing(http.client.HTTPConnection(site.http, timeout=100)) as connection:
        connection.request("POST", "/v1/chat/completions", REQUEST, {"Content-Type": "application/json"})
        answer = connection.getresponse()
        return answer.status, answer.getheader("Retry-After"), answer.read().decode()


@contextmanager
def always_asked(sites: list[Daemon]) -> Iterator[list[tuple[int, str | None, str]]]:
    """Two clients at each site keep the model from ever being idle."""
    answers = []
    is_over = threading.Event()

    def keep_asking(site: Daemon) -> None:
        while not is_over.wait(0.05):
            try:
                answers.append(ask(site))
            except (OSError, http.client.HTTPException) as error:
                answers.append((0, None, repr(error)))

    threads = [threading.Thread(target=keep_asking, args=(site,)) for site in sites * 2]
    for thread in threads:
        thread.start()
    try:
        yield answers
    finally:
        is_over.set()
        for thread in threads:
            thread.join()


def wait_for_version(sites: list[Daemon], version: str) -> None:
    def has_only_that(site: Daemon) -> bool:
        on_gpu = [model["model"] for model in site.get("/1/gpus")["gpus"][0]["models"]]
        return on_gpu == [f"chat:{version}"] and site.model("chat", version).get("state") == "ready"

    wait_for(lambda: all(map(has_only_that, sites)), 120, f"version {version} on all GPUs", sites)


def test_sites_take_turns_and_a_site_that_is_alone_says_when_to_ask_again(tmp_path: Path) -> None:
    def settings(site: Daemon) -> None:
        libraries = build_cuda(tmp_path / site.name, mib=8192)
        site.program = ("env", f"LD_LIBRARY_PATH={libraries}", "CUDA_VISIBLE_DEVICES=0", *atoll_for_cuda())
        site.configure(SETTINGS.format(install_stand_in(tmp_path / "engine", "vllm")))

    folder = save_folder(tmp_path / "chat")
    with that_met({"berlin": "DE", "paris": "FR"}, settings) as sites:
        berlin, paris = sites

        def push(*options: str) -> None:
            berlin.cli("model", "push", str(folder), "--engine", "vllm", "--no-wait", *options)

        push("--everywhere")
        wait_for_version(sites, "1")
        wait_for(lambda: all(ask(site)[0] == 200 for site in sites), of=sites)
        assert berlin.get("/1/gpus")["gpus"][0]["models"][0]["bytes"] == round(0.9 * 8 * 2**30)

        with always_asked(sites) as answers:
            push("--engine-option", "max-model-len=200")
            wait_for_version(sites, "2")
        assert {(status, "" if status == 200 else body) for status, _, body in answers} == {(200, "")}
        assert all("version 2 does not fit on the GPUs beside the present one" in site.log() for site in sites)

        paris.stop()
        with always_asked([berlin]) as answers:
            push("--engine-option", "max-model-len=300")
            wait_for_version([berlin], "3")
        assert [answer for answer in answers if answer[0] != 200 and not (answer[0] == 503 and answer[1])] == []
        assert ask(berlin)[0] == 200
