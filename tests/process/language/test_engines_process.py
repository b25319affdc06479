"""Real sites with the real ``transformers serve``, and with adapters on the real llama-server."""

import json
import re
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import httpx
import psutil
import pytest
import torch
from daemon_cluster import that_met, wait_for
from peft import PeftModel
from transformers import AutoModelForCausalLM

from tests.llama_cpp_programs import program
from tests.unit.features.model_servers.peft_folders import load_gguf, save_adapter, save_folder
from tests.unit.workers.tiny_gguf_models import TOKENS, generator

pytestmark = [pytest.mark.process, pytest.mark.timeout(900)]
PROMPT, COUNT = "Onceuponatime", 12
TEXT_BYTES = 256 << 20
TRANSFORMERS = Path(sys.executable).with_name("transformers")


@pytest.fixture(scope="module")
def sites():
    """Paris has no engine."""

    def settings(site):
        found = program() if site.name != "paris" else ""
        engine = f'[engines.transformers]\nprogram = "{TRANSFORMERS}"' if site.name == "berlin" else ""
        serving = f"[serving]\nthreads = 1\ntext_memory_bytes = {TEXT_BYTES}"
        site.configure(f'{serving}\n[serving.llama_server]\nprogram = "{found}"\n{engine}')

    with that_met({"berlin": "DE", "munich": "DE", "paris": "FR"}, settings) as every:
        yield every


def post(site, model, **more):
    request = {"model": model, "prompt": PROMPT, "temperature": 0, "max_tokens": COUNT, **more}
    return httpx.post(f"http://{site.http}/v1/completions", json=request, timeout=300, trust_env=False)


def complete(site, model, **more):
    response = post(site, model, **more)
    assert response.status_code == 200, response.text
    events = re.findall(r"(?m)^data: (\{.*)", response.text) if more.get("stream") else [response.text]
    answers = [*map(json.loads, events)]
    if "error" in answers[-1]:
        assert any(choice["text"] for answer in answers[:-1] for choice in answer["choices"]), "it had not begun"
        return None
    assert {answer["model"] for answer in answers} == {model}
    return "".join(choice["text"] for answer in answers for choice in answer["choices"])


def continue_with(model):
    prompt = torch.tensor([[TOKENS.index(letter) for letter in PROMPT]])
    written = model.generate(input_ids=prompt, max_new_tokens=COUNT, do_sample=False)[0, len(PROMPT) :]
    return [TOKENS[token] for token in written]


def wait_until_known(site, model):
    wait_for(lambda: post(site, model).status_code == 200, 30, of=[site])


def find_worker(site, name):
    return psutil.Process(site.pid_of(name))


@contextmanager
def asked_all_the_time(sites, expected):
    """Ask each site for each model until the block ends, and check every answer. Yields a wait for further answers."""
    answers, is_over = [], threading.Event()

    def keep_asking(site, model):
        while not is_over.is_set():
            answers.append(text := complete(site, model, stream=len(answers) % 2 == 0))
            assert text in (expected[model], None)  # a stream that has begun may break off

    with ThreadPoolExecutor(len(sites) * len(expected)) as threads:
        asking = [threads.submit(keep_asking, site, model) for site in sites for model in expected]

        def wait_for_more():
            wanted = len(answers) + 2 * len(asking)
            wait_for(lambda: len(answers) > wanted or any(future.done() for future in asking), 240, of=sites)

        try:
            wait_for_more()
            yield wait_for_more
        finally:
            is_over.set()
    for future in asking:
        future.result()


def kill_server_and_await_the_next(site, models):
    """Answers alone do not show that it is back, since the other site gives them too."""
    worker = find_worker(site, "gguf base:1")
    (server,) = worker.children()
    server.kill()
    wait_for(lambda: set(worker.children()) - {server}, 60, "the next server starts", [site])
    wait_for(lambda: all(site.model(name, "1")["state"] == "ready" for name in models), 120, of=[site])


def check_that_a_busy_adapter_lets_another_one_in(site, busy, other, clients=3, answers_max=200):
    answers, is_over = [], threading.Event()

    def keep_asking(tokens):
        while not is_over.is_set() and len(answers) < answers_max:
            answers.append(complete(site, busy, max_tokens=tokens, ignore_eos=True))

    with ThreadPoolExecutor(clients) as threads:
        # Answers of different lengths never end together.
        asking = [threads.submit(keep_asking, 150 + 37 * client) for client in range(clients)]
        try:
            wait_for(lambda: answers, 120, of=[site])
            for _ in range(3):
                complete(site, other)
            assert len(answers) < answers_max, "it has waited until the load was over"
        finally:
            is_over.set()
    for future in asking:
        future.result()


def test_adapters_share_their_base_answer_as_peft_does_and_outlast_its_server(sites, tmp_path):
    berlin, munich, paris = sites
    file = generator(tmp_path / "base.gguf", "llama")
    berlin.cli("model", "push", str(file), "--name", "base", "--as-is")
    expected = {"base": "".join(continue_with(load_gguf(file)))}
    torch.manual_seed(0)
    for name in ("law", "farm"):
        save_adapter(tmp_path / name, load_gguf(file))
        with asked_all_the_time([berlin], expected):  # llama-server starts again for each adapter
            berlin.cli("model", "push", str(tmp_path / name), "--name", name, "--base", "base")
        expected[name] = "".join(continue_with(PeftModel.from_pretrained(load_gguf(file), tmp_path / name)))
        wait_until_known(paris, name)
    assert len({*expected.values()}) == 3
    misspelt = berlin.cli("model", "push", str(tmp_path / "law"), "--name", "x", "--base", "base", "--sites", "brlin")
    assert "no site 'brlin' is known" in misspelt.stderr
    assert {name: complete(paris, name) for name in expected} == expected
    assert [row["name"] for row in berlin.get("/1/status")["processes"] if ":" in row["name"]] == ["gguf base:1"]

    long = {"prompt": "x" * 200}
    cached = [post(berlin, name, **long).json()["timings"]["cache_n"] for name in ("law", "farm", "base", "law")]
    assert [count > 150 for count in cached] == [False, False, False, True]

    check_that_a_busy_adapter_lets_another_one_in(berlin, "law", "farm")

    with asked_all_the_time([berlin, paris], expected) as wait_for_more:  # no other site has the models
        find_worker(berlin, "gguf base:1").children()[0].kill()
        wait_for_more()
        berlin.cli("model", "push", str(file), "--name", "base", "--as-is", "--sites", "berlin,munich")
        wait_for(
            lambda: munich.model("farm", "1")["state"] == munich.model("law", "1")["state"] == "ready", 60, of=sites
        )
        wait_for_more()
        for site in (munich, berlin):
            kill_server_and_await_the_next(site, expected)
            wait_for_more()


def check_sampling(site, model, greedy):
    """The model's own settings ask for greedy answers."""
    assert complete(site, model, temperature=None) == greedy
    assert complete(site, model, temperature=2, top_p=1e-6) == greedy
    assert len({greedy, *(complete(site, model, temperature=2, seed=seed) for seed in (1, 2))}) == 3
    assert complete(site, model, temperature=1e-45) == complete(site, model) == greedy
    assert post(site, model, max_tokens=0).status_code == 400


def test_transformers_serve_answers_as_transformers_does_and_loses_no_request_when_it_is_killed(sites, tmp_path):
    berlin, _, paris = sites
    torch.manual_seed(0)
    folder = save_folder(tmp_path / "tiny")
    told = berlin.cli("model", "push", str(folder), "--engine", "transformers", "--everywhere", timeout_s=300)
    assert "where transformers serve runs it as it is" in told.stdout
    wait_until_known(paris, "tiny")
    answer = complete(paris, "tiny")
    assert answer == "".join(continue_with(AutoModelForCausalLM.from_pretrained(folder)))
    stop = answer[6:9]
    for is_stream in (False, True):
        assert complete(paris, "tiny", stop=[stop], stream=is_stream) == answer.partition(stop)[0]
    ignored = post(berlin, "tiny", n=2)
    assert (ignored.status_code, "would ignore it" in ignored.text) == (400, True)
    check_sampling(berlin, "tiny", answer)

    worker = find_worker(berlin, "transformers-serve tiny:1")
    with asked_all_the_time([berlin, paris], {"tiny": answer}) as wait_for_more:
        first = worker.children(recursive=True)
        (computing,) = (process for process in first if "--multiprocessing-fork" in process.cmdline())
        computing.kill()
        wait_for(lambda: not any(process.is_running() for process in first), 120, of=sites)
        wait_for_more()
    assert "is started again" in berlin.cli("model", "logs", "tiny").stdout

    second = worker.children(recursive=True)
    berlin.cli("model", "unload", "tiny")
    wait_for(lambda: not any(process.is_running() for process in (worker, *second)), 60, of=sites)
    assert not [*(berlin.state_dir / "engines/unpacked").glob(f"*-{worker.pid}-*")]
    assert berlin.cli("model", "logs", "tiny").stdout.count("is started again") == 1, "this end was planned"


def test_continuous_batching_samples_as_asked_and_takes_only_the_memory_for_texts(sites, tmp_path):
    berlin = sites[0]
    torch.manual_seed(0)
    folder = save_folder(tmp_path / "batched")
    options = "--engine", "transformers", "--engine-option", "continuous-batching"
    berlin.cli("model", "push", str(folder), *options, timeout_s=300)
    answer = "".join(continue_with(AutoModelForCausalLM.from_pretrained(folder)))
    check_sampling(berlin, "batched", answer)
    assert complete(berlin, "batched", stop=[answer[6:9]]) == answer.partition(answer[6:9])[0]
    engine = find_worker(berlin, "transformers-serve batched:1").children(recursive=True)
    assert max(process.memory_info().rss for process in engine) < TEXT_BYTES + (2 << 30)  # PyTorch takes the rest
    berlin.cli("model", "unload", "batched")
