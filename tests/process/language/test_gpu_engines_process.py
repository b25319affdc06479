"""A real site with pretended GPUs, and a stand-in for vLLM and SGLang. Neither of these engines runs here."""

import json
import time
from concurrent.futures import ThreadPoolExecutor

import httpx
import psutil
import pytest
from daemon_cluster import found, running, scratch, wait_for
from mounts import mounted

from agent.workers.runtime.request_state import SILENCE_S
from tests.stand_in_cuda import atoll_for_cuda, build_cuda
from tests.stand_in_engine import CORE, STUCK_RANK, install_stand_in
from tests.unit.features.model_servers.peft_folders import change_json, save_adapter, save_folder

pytestmark = [pytest.mark.process, pytest.mark.timeout(600)]
SECRET = "the secret recipe"
RUNNING = 2
SECTION = """
[engines.{engine}]
program = "{program}"
gpus = {gpus}
requests = 16
adapters = 2
adapter_rank_max = 12
variables = ["STAND_IN_TOKEN_S=0.02", "STAND_IN_RUNNING={running}"]
"""
GPUS = {"vllm": ["GPU-0", "GPU-1"], "sglang": ["GPU-2"]}


@pytest.fixture(scope="module")
def site():
    with scratch() as folder:
        sections = [
            SECTION.format(
                engine=engine, program=install_stand_in(folder / "engines", engine), gpus=gpus, running=RUNNING
            )
            for engine, gpus in GPUS.items()
        ]
        site = found(folder, "rack", extra='[hardware]\nprofile = "generic-nvidia"\n' + "".join(sections))
        variables = f"LD_LIBRARY_PATH={build_cuda(folder, mib=24_000)}", "CUDA_VISIBLE_DEVICES=GPU-0,GPU-1,GPU-2"
        site.program = ("env", *variables, *atoll_for_cuda())
        with running(site):
            site.start().wait_ready(200)
            yield site


@pytest.fixture(scope="module", params=GPUS)
def engine(request, site, tmp_path_factory):
    """The name of an engine, and of a model that it serves."""
    name = request.param
    option = "tensor-parallel-size=2" if name == "vllm" else "context-length=512"
    folder = save_folder(tmp_path_factory.mktemp(name))
    site.cli("model", "push", str(folder), "--name", name, "--engine", name, "--engine-option", option)
    return name


def post(site, model, **more):
    request = {"model": model, "messages": [{"role": "user", "content": SECRET}], **more}
    return httpx.post(f"http://{site.http}/v1/chat/completions", json=request, timeout=120, trust_env=False)


def ask(site, model, **more):
    """Return what the stand-in says of the request."""
    response = post(site, model, **more)
    assert response.status_code == 200, response.text
    assert response.json()["model"] == model
    words = response.json()["choices"][0]["message"]["content"].split()
    return dict(word.split("=") for word in words if "=" in word)


def find_cores(site, engine):
    children = psutil.Process(site.process.pid).children(recursive=True)
    return [child for child in children if child.name() == CORE and f"/bin/{engine}" in " ".join(child.cmdline())]


def test_it_answers_on_its_gpus_and_logs_no_prompt(site, engine):
    assert ask(site, engine)["gpus"] == ",".join(GPUS[engine])
    *events, end = post(site, engine, stream=True, max_tokens=9).text.strip().split("\n\n")
    chunks = [json.loads(event.removeprefix("data: ")) for event in events]
    assert {chunk["model"] for chunk in chunks} == {engine}
    assert "".join(chunk["choices"][0]["delta"]["content"] for chunk in chunks).endswith(" word word word ")
    assert end == "data: [DONE]"
    assert post(site, engine, lora_path="another").status_code == 400
    log = site.cli("model", "logs", engine).stdout
    assert "Loading safetensors" in log
    assert SECRET not in log


def test_adapters_are_loaded_on_demand_and_have_caches_of_their_own(site, engine, tmp_path):
    def push(rank, *, ok=True):
        folder, name = save_adapter(tmp_path / str(rank), r=rank), f"{engine}-{rank}"
        return site.cli("model", "push", str(folder), "--name", name, "--base", engine, "--ignore-base-name", ok=ok)

    ranks = (1, 2, 3)
    for rank in ranks:
        push(rank)
    answers = [ask(site, f"{engine}-{rank}") for rank in 2 * ranks]
    assert [int(answer["adapter"]) for answer in answers] == [*ranks, *ranks]
    assert {answer["loaded"] for answer in answers} == {"2"}
    base = ask(site, engine)
    assert base["adapter"] == "0"
    assert len({answer["salt"] for answer in (base, *answers)}) == 1 + len(ranks)
    refused = push(13, ok=False)
    assert "adapter_rank_max" in refused.stdout + refused.stderr


def test_adapters_wait_for_their_turn_outside_the_engine_and_a_new_worker_loads_them_on_demand(site, engine, tmp_path):
    names = {rank: f"{engine}-turn-{rank}" for rank in (8, 9, 10, 11)}
    for rank, name in names.items():
        folder = save_adapter(tmp_path / name, r=rank)
        site.cli("model", "push", str(folder), "--name", name, "--base", engine, "--ignore-base-name")
    psutil.Process(site.pid_of(f"{engine} {engine}:1")).kill()
    site.wait_for_log(f"{engine} {engine}:1 ended")
    assert ask(site, names[11])["loaded"] == "1"

    with ThreadPoolExecutor(len(names)) as threads:
        answers = [*threads.map(lambda name: ask(site, name, max_tokens=50), names.values())]
    assert [int(answer["adapter"]) for answer in answers] == [*names]
    assert max(int(answer["active"]) for answer in answers) <= 2
    assert [ask(site, name)["loaded"] for name in names.values()][-1] == "2"
    worker = site.pid_of(f"{engine} {engine}:1")
    assert len([*(site.state_dir / "engines/unpacked").glob(f"*-{worker}-*/adapter*")]) == 2


@pytest.mark.parametrize("engine", ["vllm"], indirect=True)
def test_an_engine_that_is_stuck_on_an_adapter_is_started_again(site, engine, tmp_path):
    ranks = (5, 6, STUCK_RANK)
    for rank in ranks:
        folder = save_adapter(tmp_path / str(rank), r=rank)
        site.cli("model", "push", str(folder), "--name", f"stuck-{rank}", "--base", engine, "--ignore-base-name")
    (core,) = find_cores(site, engine)
    assert [int(ask(site, f"stuck-{rank}")["adapter"]) for rank in ranks[:2]] == [*ranks[:2]]
    assert find_cores(site, engine) != [core]


def test_requests_wait_at_the_site_and_survive_the_end_of_the_core(site, engine):
    def count_at_engine():
        (core,) = find_cores(site, engine)
        return core.parent().num_threads() - 2  # it has one for each request

    with ThreadPoolExecutor(12) as threads:
        answers = [threads.submit(ask, site, engine, max_tokens=25) for _ in range(48)]
        wait_for(lambda: count_at_engine() >= 10, 60, of=[site])
        wait_for(lambda: count_at_engine() <= RUNNING + 2, 60, of=[site])
        assert sum(not answer.done() for answer in answers) > 12
        (core,) = find_cores(site, engine)
        core.kill()
        assert all(answer.result()["adapter"] == "0" for answer in answers)
    (successor,) = find_cores(site, engine)
    assert successor.pid != core.pid


def test_no_process_outlives_a_killed_worker_and_requests_wait_for_the_next(site, engine):
    worker = psutil.Process(site.pid_of(f"{engine} {engine}:1"))
    children = worker.children(recursive=True)
    worker.kill()
    site.wait_for_log(f"{engine} {engine}:1 ended")
    assert ask(site, engine)["adapter"] == "0"
    assert not any(child.is_running() and child.status() != psutil.STATUS_ZOMBIE for child in children)


@pytest.mark.parametrize("engine", ["sglang"], indirect=True)
def test_a_stream_is_kept_alive_while_it_waits_for_a_long_restart(site, engine):
    (core,) = find_cores(site, engine)
    worker = psutil.Process(site.pid_of(f"{engine} {engine}:1"))
    (former,) = worker.children()
    core.kill()
    (sandbox,) = wait_for(lambda: [child for child in worker.children() if child != former], 60, of=[site])
    sandbox.suspend()
    with ThreadPoolExecutor() as threads:
        stream, whole = threads.submit(post, site, engine, stream=True), threads.submit(ask, site, engine)
        time.sleep(SILENCE_S + 3)
        sandbox.resume()
    assert whole.result()["adapter"] == "0"
    assert (stream.result().status_code, "adapter=0" in stream.result().text) == (200, True)


def test_a_push_says_before_the_hashing_that_the_gpus_are_too_small(site, tmp_path):
    folder = save_folder(tmp_path)
    change_json(folder / "config.json", max_position_embeddings=100_000_000)
    options = ("--engine", "vllm", "--engine-option", "max-model-len=100000000")
    pushed = site.cli("model", "push", str(folder), "--name", "huge", *options, ok=False)
    assert "WARNING: rack will refuse it: it needs GPUs" in pushed.stderr
    assert "rack refuses huge:1" in pushed.stderr


@pytest.mark.parametrize("engine", ["sglang"], indirect=True)
def test_a_version_that_waits_for_pushes_of_adapters_counts_as_no_progress(site, engine, tmp_path):
    adapter = save_adapter(tmp_path / "adapter")
    site.cli("model", "push", str(adapter), "--name", "stays", "--base", engine, "--ignore-base-name")
    options = ("--engine-option", "context-length=256", "--no-wait")
    site.cli("model", "push", str(save_folder(tmp_path / "base")), "--name", engine, *options)

    def find_waiting():
        return [row for row in site.get("/1/downloads")["pending"] if "stays for the adapters" in row["reason"]]

    assert [row["is_working"] for row in wait_for(find_waiting, 60, of=[site])] == [False]


@pytest.mark.root
@pytest.mark.parametrize("engine", ["vllm"], indirect=True)
def test_an_adapter_waits_for_room_on_the_disk(site, engine, tmp_path):
    (files,) = (site.state_dir / "engines/unpacked").glob(f"*-{site.pid_of(f'{engine} {engine}:1')}-*")
    with mounted("tmpfs", "atoll", files, "-o", "size=8m"):
        options = ("--base", engine, "--ignore-base-name", "--no-wait")
        site.cli("model", "push", str(save_adapter(tmp_path, r=4)), "--name", "cramped", *options)
        wait_for(lambda: "No space left" in str(site.get("/1/downloads")["pending"]), 60, of=[site])
    wait_for(lambda: site.model("cramped", "1")["state"] == "ready", 60, of=[site])
    assert ask(site, "cramped")["adapter"] == "4"

    psutil.Process(site.pid_of(f"{engine} {engine}:1")).kill()
    wait_for(lambda: not files.exists(), 60, of=[site])
    ask(site, engine)
    (files,) = (site.state_dir / "engines/unpacked").glob(f"*-{site.pid_of(f'{engine} {engine}:1')}-*")
    with mounted("tmpfs", "atoll", files, "-o", "size=8m"):
        assert post(site, "cramped").status_code == 503
        wait_for(lambda: "No space left" in str(site.get("/1/downloads")["pending"]), 60, of=[site])
    wait_for(lambda: site.model("cramped", "1")["state"] == "ready", 60, of=[site])
    assert ask(site, "cramped")["adapter"] == "4"


@pytest.mark.parametrize("engine", ["vllm"], indirect=True)
def test_an_adapter_that_fails_to_load_on_demand_is_checked_again(site, engine, tmp_path):
    site.cli(
        "model", "push", str(save_adapter(tmp_path, r=4)), "--name", "again", "--base", engine, "--ignore-base-name"
    )
    for trial in (site.state_dir / "engines/unpacked/adapter-trials").iterdir():
        if json.loads(trial.read_text())["rank"] == 4:
            trial.write_text('{"rank": 99, "load_us": 1}')  # so its next load is refused
    since = len(site.log())
    psutil.Process(site.pid_of(f"{engine} {engine}:1")).kill()
    site.wait_for_log(f"{engine} {engine}:1 ended", since)
    assert post(site, "again").status_code != 200
    wait_for(lambda: post(site, "again").status_code == 200, 60, of=[site])
