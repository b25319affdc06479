"""The real vLLM and SGLang get extreme requests of one application, while another one chats through a second site."""

import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import httpx
import parrots
import pytest
from daemon_cluster import wait_for
from engine_sites import START_S, push, rack_and_shop, wait_until_known
from extreme_requests import draw_requests

from tests.effort import portion

pytestmark = [pytest.mark.process, pytest.mark.timeout(3 * START_S)]
only_vllm = pytest.mark.parametrize("engine", ["vllm"], indirect=True)
POISON_SEED = 666_013
"""As in ``vllm_kernels``, which only vLLM's Python can import."""
SECRET = "the secret recipe"


@pytest.fixture(scope="module", params=["vllm", "sglang"])
def engine(request):
    return request.param


@pytest.fixture(scope="module")
def sites(engine):
    with rack_and_shop(engine) as (rack, shop):
        push(rack, parrots.write_folder(rack.folder / "parrot"), "parrot", "--engine", engine)
        wait_until_known(shop, "parrot")
        yield rack, shop


def post(site, application, path, body):
    headers = {"Atoll-Application": application}
    request = {"model": "parrot"} | body
    return httpx.post(f"http://{site.http}/v1/{path}", json=request, headers=headers, timeout=START_S, trust_env=False)


def chat(site, application, **more):
    body = {"messages": [{"role": "user", "content": SECRET}], "temperature": 0, **more}
    return post(site, application, "chat/completions", body)


def count_ends(rack):
    return rack.log().count("WARNING atoll.processes: model parrot:1: ")


@contextmanager
def chatting_meanwhile(site):
    """Keep a second application asking, and check all its answers."""
    answers, is_over = [], threading.Event()

    def keep_asking():
        while not is_over.wait(0.2):
            answers.append(chat(site, "bank"))

    with ThreadPoolExecutor() as threads:
        asking = threads.submit(keep_asking)
        try:
            wait_for(lambda: answers, START_S, of=[site])
            yield
        finally:
            is_over.set()
        asking.result()
    assert not [answer.text for answer in answers if answer.status_code != 200]
    assert {answer.json()["choices"][0]["message"]["content"].strip() for answer in answers} == {parrots.GREETING}


def test_extreme_values_end_no_engine_and_disturb_no_other_application(engine, sites):
    rack, shop = sites
    statuses = Counter()
    with chatting_meanwhile(shop):
        for path, body in draw_requests(engine, seed=1, count=portion(1000)):
            answer = post(rack, "shop", path, body)
            statuses[answer.status_code] += 1
            assert answer.status_code in (200, 400), (body, answer.text)
            assert "site-packages" not in answer.text
            assert not count_ends(rack), body
    assert min(statuses[200], statuses[400]) > 50
    log = rack.cli("model", "logs", "parrot").stdout
    assert "starts in its sandbox" in log
    assert SECRET not in log


@only_vllm
def test_a_request_that_crashes_the_core_does_so_once(sites):
    rack, shop = sites
    with chatting_meanwhile(shop):
        for site in (shop, shop):
            answer = chat(site, "shop", temperature=1, seed=POISON_SEED, max_tokens=9)
            assert (answer.status_code, answer.json()["error"]["code"]) == (400, "engine_crashed"), answer.text
    assert (chat(shop, "shop").status_code, count_ends(rack)) == (200, 1)


@only_vllm
def test_a_start_that_is_killed_does_not_switch_adapters_off(sites):
    rack, _ = sites

    def count_lines(text):
        return sum(log.read_text().count(text) for log in rack.state_dir.rglob("parrot.log"))

    def kill_core():
        (core,) = (child for child in rack.children() if "EngineCor" in child.name())
        core.kill()

    push(rack, parrots.write_adapter(rack.folder / "adapter"), "sailor", "--base", "parrot")
    loads = count_lines("Loading weights took")
    kill_core()
    wait_for(lambda: count_lines("Loading weights took") > loads, START_S, of=[rack])
    kill_core()
    answer = chat(rack, "shop", model="sailor")
    assert answer.json()["choices"][0]["message"]["content"].strip() == parrots.ADAPTED_GREETING
