"""Requests that crash their engine, at two sites that both serve the model. The stand-in restarts in seconds."""

import re
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import httpx
import parrots
import psutil
import pytest
from daemon_cluster import that_met, wait_for
from engine_sites import give_gpu

from tests.stand_in_cuda import atoll_for_cuda, build_cuda
from tests.stand_in_engine import CORE, LATE_CRASH, POISON, install_stand_in

pytestmark = [pytest.mark.process, pytest.mark.timeout(600)]
CRASHED = "engine_crashed"


@pytest.fixture(scope="module", params=["vllm", "sglang"])
def sites(request, tmp_path_factory):
    def settings(site):
        program = install_stand_in(site.folder / "engine", request.param)
        variables = '["STAND_IN_TOKEN_S=0.1", "STAND_IN_LOAD_S=4"]'
        give_gpu(site, f'[engines.{request.param}]\nprogram = "{program}"\nvariables = {variables}')

    with that_met({"east": "DE", "west": "DE"}, settings) as started:
        folder = parrots.write_folder(tmp_path_factory.mktemp("parrot"))
        options = "--name", "parrot", "--engine", request.param, "--sites", "east,west"
        started[0].cli("model", "push", str(folder), *options)
        yield started


def ask(site, application, text="Hello", timeout_s=240, **more):
    request = {"model": "parrot", "messages": [{"role": "user", "content": text}], **more}
    headers = {"Atoll-Application": application}
    url = f"http://{site.http}/v1/chat/completions"
    return httpx.post(url, json=request, headers=headers, timeout=timeout_s, trust_env=False)


def count_ends(sites):
    return sum(site.log().count("WARNING atoll.processes: model parrot:1: ") for site in sites)


def wait_until_back(sites):
    """After a crash, a model may be shown as failing until it has answered again."""

    def is_back(site):
        return ask(site, "probe").status_code == 200 and site.model("parrot", "1")["state"] == "ready"

    wait_for(lambda: all(map(is_back, sites)), 120, of=sites)


@pytest.mark.parametrize("is_stream", [False, True])
def test_the_culprit_gets_an_error_and_crashes_no_engine_again(sites, is_stream):
    wait_until_back(sites)
    ends, application = count_ends(sites), f"once-{is_stream}"
    for stream in (is_stream, is_stream, not is_stream):
        answer = ask(sites[0], application, POISON, stream=stream)
        assert (answer.status_code, answer.json()["error"]["code"]) == (400, CRASHED), answer.text
    assert ask(sites[0], application).status_code == 200
    assert count_ends(sites) == ends + 1


def test_the_requests_beside_the_culprit_are_answered(sites):
    wait_until_back(sites)
    ends = count_ends(sites)
    assert ask(sites[0], "bank", max_tokens=40).status_code == 200
    with ThreadPoolExecutor(24) as threads:
        others = [threads.submit(ask, site, "bank", max_tokens=40) for site in 10 * sites]
        time.sleep(1)  # each takes four seconds
        culprit = ask(sites[0], "beside", POISON, top_k=3)
    assert [answer.result().status_code for answer in others] == [200] * len(others)
    assert {answer.result().json()["usage"]["completion_tokens"] for answer in others} == {40}
    assert (culprit.status_code, culprit.json()["error"]["code"]) == (400, CRASHED), culprit.text
    assert count_ends(sites) == ends + 1


def test_a_batch_of_culprits_crashes_an_engine_three_times_at_most(sites):
    wait_until_back(sites)
    before = [count_ends([site]) for site in sites]
    with ThreadPoolExecutor(16) as threads:
        others = [threads.submit(ask, sites[0], "bank", max_tokens=40) for _ in range(4)]
        time.sleep(1)  # each takes four seconds
        batch = [*threads.map(lambda number: ask(sites[0], "batch", f"{POISON} {number}", min_p=0.1), range(12))]
    assert [answer.result().status_code for answer in others] == [200] * len(others)
    # Both engines are down at once, so each site leaves some of the batch to the other.
    assert {400} <= {answer.status_code for answer in batch} <= {400, 429, 503}
    assert all(count_ends([site]) <= ends + 3 for site, ends in zip(sites, before, strict=True))


def test_an_application_that_keeps_crashing_engines_is_paused_and_named(sites):
    for number in range(3):
        wait_until_back(sites)
        assert ask(sites[0], "shop", f"{POISON} {number}").json()["error"]["code"] == CRASHED
    ends = count_ends(sites)
    paused = ask(sites[0], "shop", f"{POISON} again")
    assert (paused.status_code, 200 < int(paused.headers["Retry-After"]) <= 300) == (429, True), paused.text
    assert (ask(sites[0], "bank").status_code, count_ends(sites)) == (200, ends)
    named = "the application ~shop keeps crashing the engine of parrot:1"
    wait_for(lambda: named in sites[0].cli("status", "--json", ok=False).stdout, 60, of=sites)


@contextmanager
def start_rack(folder, load_s, token_s=0.1, dying_delay_s=0):
    """Yield a rack that serves the model, and an office that forwards to it."""

    def settings(site):
        if site.name == "rack":
            section = f'program = "{install_stand_in(site.folder / "engine", "vllm")}"'
            variables = [f"STAND_IN_TOKEN_S={token_s}", f"STAND_IN_LOAD_S={load_s}"]
            variables.append(f"STAND_IN_DYING_DELAY_S={dying_delay_s}")
            give_gpu(site, f"[engines.vllm]\n{section}\nvariables = {variables}")

    with that_met({"rack": "DE", "office": "DE"}, settings) as (rack, office):
        options = "--name", "parrot", "--engine", "vllm", "--sites", "rack"
        rack.cli("model", "push", str(parrots.write_folder(folder)), *options)
        yield rack, office


def test_a_culprit_whose_client_gives_up_before_the_restart_is_found_all_the_same(tmp_path):
    with start_rack(tmp_path, load_s=20) as (rack, _), ThreadPoolExecutor() as threads:
        unusual = threads.submit(ask, rack, "bank", max_tokens=40, seed=1)
        time.sleep(2)  # it takes four seconds
        with pytest.raises(httpx.ReadTimeout):
            ask(rack, "shop", POISON, timeout_s=8)
        assert re.search(r"rack +loading", rack.cli("model", "status", "parrot", ok=False).stdout)
        assert unusual.result().status_code == 200
        assert ask(rack, "shop", POISON).json()["error"]["code"] == CRASHED
        assert count_ends([rack]) == 2  # the first suspect was the wrong one


def test_one_culprit_does_not_condemn_its_batch_but_a_batch_of_culprits_is_paused(tmp_path):
    with start_rack(tmp_path, load_s=2) as (rack, office), ThreadPoolExecutor(8) as threads:
        batch = [threads.submit(ask, office, "shop", f"Hi {number}", max_tokens=40, min_p=0.1) for number in range(7)]
        time.sleep(2)  # each takes four seconds
        assert ask(office, "shop", POISON, min_p=0.1).json()["error"]["code"] == CRASHED
        assert [answer.result().status_code for answer in batch] == [200] * len(batch)
        assert count_ends([rack]) == 1

        answers = [*threads.map(lambda number: ask(office, "kiosk", f"{POISON} {number}"), range(8))]
        outcomes = {(answer.status_code, answer.json()["error"]["code"]) for answer in answers}
        assert outcomes == {(400, CRASHED), (429, "application_paused")}
        assert all(int(answer.headers["Retry-After"]) > 200 for answer in answers if answer.status_code == 429)
        assert count_ends([rack]) <= 4


def test_a_crash_in_the_middle_of_an_answer_is_not_blamed_on_a_later_request(tmp_path):
    with start_rack(tmp_path, load_s=2) as (rack, _), ThreadPoolExecutor() as threads:
        for is_stream in (True, False):
            culprit = threads.submit(ask, rack, f"shop-{is_stream}", LATE_CRASH, max_tokens=40, stream=is_stream)
            time.sleep(1)  # it crashes after three seconds
            assert ask(rack, "bank", max_tokens=40).status_code == 200
            assert "error" in culprit.result().text
            ends = count_ends([rack])
            assert ask(rack, f"shop-{is_stream}", LATE_CRASH, max_tokens=40).json()["error"]["code"] == CRASHED
            assert count_ends([rack]) == ends


def test_a_stream_that_has_not_begun_outlasts_an_engine_that_dies_slowly(tmp_path):
    with start_rack(tmp_path, load_s=0, token_s=4, dying_delay_s=25) as (rack, _), ThreadPoolExecutor() as threads:
        (core,) = [child for child in psutil.Process(rack.process.pid).children(recursive=True) if child.name() == CORE]
        answer = threads.submit(ask, rack, "bank", max_tokens=1, stream=True)
        time.sleep(2)  # its first token takes four seconds
        core.kill()
        assert '"stop"' in answer.result().text


def test_the_culprit_does_not_reach_a_second_copy_at_the_same_site(tmp_path):
    def settings(site):
        section = f'program = "{install_stand_in(site.folder / "engine", "vllm")}"\nrequests = 4'
        give_gpu(site, f'[engines.vllm]\n{section}\nvariables = ["STAND_IN_TOKEN_S=0.1"]')
        # Only a site that can read its GPUs' memory adds copies.
        variables = f"LD_LIBRARY_PATH={build_cuda(site.folder, mib=24_000)}", "CUDA_VISIBLE_DEVICES=GPU-0,GPU-1"
        site.program = ("env", *variables, *atoll_for_cuda())

    def find_gpus():
        answers = threads.map(lambda _: ask(rack, "bank", max_tokens=30), range(32))
        return {re.search(r"gpus=\S+", answer.text)[0] for answer in answers}

    with that_met({"rack": "DE"}, settings) as (rack,), ThreadPoolExecutor(16) as threads:
        rack.cli("model", "push", str(parrots.write_folder(tmp_path)), "--name", "parrot", "--engine", "vllm")
        wait_for(lambda: len(find_gpus()) == 2, 120, of=[rack])
        others = [threads.submit(ask, rack, "bank", max_tokens=30) for _ in range(4)]
        time.sleep(1)  # each takes three seconds
        culprit = ask(rack, "shop", POISON, top_k=3)
        assert [answer.result().status_code for answer in others] == [200] * len(others)
        assert (culprit.json()["error"]["code"], count_ends([rack])) == (CRASHED, 1)
