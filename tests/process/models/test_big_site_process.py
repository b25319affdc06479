"""Real sites that size themselves for 128 cores, with the CUDA build of ONNX Runtime over stand-ins for GPUs."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import httpx
import numpy as np
import onnx
import pytest
from daemon_cluster import found, running, scratch, submit_job, wait_for, write_digits
from onnx import TensorProto, helper, numpy_helper
from serving_site import save_model

from tests.stand_in_cuda import POISON, atoll_for_cuda, build_cores, build_cuda

pytestmark = [pytest.mark.process, pytest.mark.timeout(600)]

NAMES = [f"m{number}" for number in range(30)]
WIDTH = 1024
PAUSE_S = 0.03
"""Between the requests of a client that only keeps a model in use."""


@contextmanager
def big_site(gpus, settings="", *, is_late=False, **cuda):
    with scratch() as folder, httpx.Client(trust_env=False, timeout=100) as client:
        site = found(folder, "rack", extra=settings + '\n[hardware]\nprofile = "generic-nvidia"' * bool(gpus))
        variables = [f"LD_PRELOAD={build_cores(folder, 128)}"]
        if gpus:
            visible = ",".join(f"GPU-{number}" for number in range(gpus))
            variables += [f"LD_LIBRARY_PATH={build_cuda(folder, **cuda)}", f"CUDA_VISIBLE_DEVICES={visible}"]
        if is_late:
            (folder / "cuda/late").touch()
        site.driver = folder / "cuda"
        site.program, site.client = ("env", *variables, *atoll_for_cuda()), client
        with running(site):
            site.start().wait_ready(200)
            wait_for(lambda: all(worker["is_up"] for worker in workers(site)), 200, "all workers", [site])
            yield site


def push(site, names, mib, rows="rows"):
    """Publish models that have this many MiB of weights, and answer with the mean of their input."""
    shapes = (2, WIDTH), (WIDTH, 256 * mib), (256 * mib, 1)
    weights = [
        numpy_helper.from_array(np.full(shape, 1 / shape[0], "f"), name)
        for name, shape in zip("uvw", shapes, strict=True)
    ]
    nodes = [helper.make_node("MatMul", given, [result]) for *given, result in ("xua", "avb", "bwy")]
    given, result = ("x", TensorProto.FLOAT, [rows, 2]), ("y", TensorProto.FLOAT, [rows, 1])
    path = save_model(site.folder / "m.onnx", nodes, [given], [result], weights)
    for name in names:
        site.cli("model", "push", str(path), "--name", name, "--version", "1", "--no-check", "--no-wait")
    wait_for(lambda: ready_models(site) >= set(names), 120, "ready", [site])


def ready_models(site):
    return {model["name"] for model in site.get("/1/status")["models"] if model["state"] == "ready"}


def infer(site, name, value=3, rows=1):
    """Return the status, and check the answer."""
    given = {"name": "x", "shape": [rows, 2], "datatype": "FP32", "data": [value] * 2 * rows}
    answer = site.client.post(f"http://{site.http}/v2/models/{name}/infer", json={"inputs": [given]})
    if answer.is_success:
        assert answer.json()["outputs"][0]["data"] == pytest.approx([value] * rows, rel=1e-3)
    return answer.status_code


def workers(site):
    return [row for row in site.get("/1/status")["processes"] if "worker" in row]


def gpus_of(site, name):
    return [
        gpu["gpu"] for gpu in site.get("/1/gpus")["gpus"] for model in gpu["models"] if model["model"] == f"{name}:1"
    ]


@contextmanager
def asked_without_failures(site, name, clients, pause_s=0.0):
    def ask(value):
        while not is_over.is_set():
            assert infer(site, name, value) == 200
            is_over.wait(pause_s)

    is_over = threading.Event()
    with ThreadPoolExecutor(clients) as pool:
        results = pool.map(ask, range(clients))
        try:
            yield
        finally:
            is_over.set()
            list(results)


# These come first, so that the rack does not run beside them.
def test_idle_models_give_up_their_peak_memory_and_then_their_place():
    with big_site(1, mib=6) as site:
        push(site, ["a", "b"], 1)
        assert [infer(site, name, rows=450) for name in "ab"] == [200, 200]
        push(site, ["large"], 5)
        for name, unloaded in (("large", "a"), ("a", "large")):
            with asked_without_failures(site, name, 1, PAUSE_S):
                wait_for(lambda name=name: gpus_of(site, name), 60, f"{name} gets the GPU", [site])
            assert gpus_of(site, unloaded) == []
            assert "not in memory" in site.model(unloaded, "1")["reason"]
            assert site.model(name, "1")["reason"] == ""


def test_a_model_that_runs_out_of_memory_while_it_loads_gets_the_room_of_an_idle_one():
    with big_site(1, mib=6) as site:
        push(site, ["idle"], 4)
        push(site, ["wide"], 1, rows=300)
        assert (gpus_of(site, "idle"), gpus_of(site, "wide")) == ([], ["GPU-0"]), site.log()
        assert infer(site, "wide", rows=300) == 200


def test_a_busy_model_gets_a_late_gpu_stays_within_its_limit_and_returns_memory_for_another():
    with big_site(1, f"[serving]\ngpu_memory_bytes = {12 << 20}\nqueue_max_s = 60", is_late=True, mib=14) as site:
        push(site, ["busy"], 1)
        assert "nvidia-fabricmanager" in site.model("busy", "1")["fallback"]
        with asked_without_failures(site, "busy", 1, PAUSE_S):
            (site.driver / "late").unlink()
            wait_for(lambda: site.model("busy", "1")["device"] == "gpu", 100, "it gets the GPU", [site])
            statuses = [infer(site, "busy", rows=rows) for rows in (800, 1000, 1200, 4000, 1800)]
            assert statuses == [200, 200, 200, 503, 200], "only a request beyond the limit fails"
            push(site, ["new"], 6)
            assert site.model("new", "1")["device"] == "gpu"

        # CUDA has no kernel for a LinearRegressor.
        header = '<ir_version: 9, opset_import: ["" : 17, "ai.onnx.ml" : 3]> g (float[N,2] x) => (float[N,1] y)'
        mean = "y = ai.onnx.ml.LinearRegressor <coefficients = [0.5, 0.5]> (h)"
        for name, first, device in (("linear", "Identity(x)", "cpu"), ("mixed", "MatMul(x, w)", "gpu and cpu")):
            model = onnx.parser.parse_model(f"{header} <float[2,2] w = {{1, 0, 0, 1}}> {{ h = {first} {mean} }}")
            onnx.save(model, path := site.folder / "m.onnx")
            site.cli("model", "push", str(path), "--name", name, "--version", "1", "--no-check")
            shown = site.model(name, "1")
            assert (shown["device"], shown["fallback"], infer(site, name)) == (device, "", 200)


@pytest.fixture(scope="module")
def rack(tmp_path_factory):
    """Thirty models fill three of its four GPUs. It keeps further copies for seconds instead of minutes."""
    data = write_digits(tmp_path_factory.mktemp("rack") / "digits", part=0, samples=64)
    settings = f'[serving]\ncopies_kept_s = 5\n[training]\ngpu = 3\nthreads = 1\n[datasets.digits]\npath = "{data}"'
    with big_site(4, settings, mib=11, run_ms=30) as site:
        push(site, NAMES, 1)
        yield site


def test_thirty_models_that_fill_three_gpus_all_run_on_gpus(rack):
    status = rack.get("/1/status")
    assert status["hardware"]["cores"] == 128
    assert [model["device"] for model in status["models"]] == ["gpu"] * 30
    assert all(gpus_of(rack, name) for name in NAMES)
    assert [len(gpu["models"]) for gpu in status["gpus"]] == [9, 9, 9, 3], "the last one trains"
    assert {infer(rack, name) for name in NAMES} == {200}
    assert "of 11.0 MiB used; trains; m" in rack.cli("status").stdout


def test_a_busy_model_is_batched_and_spreads_and_retreats(rack):
    assert len(gpus_of(rack, "m0")) == 1
    with asked_without_failures(rack, "m0", 12):
        wait_for(lambda: len(gpus_of(rack, "m0")) > 1, 60, "it spreads", [rack])
    (counts,) = rack.client.get(f"http://{rack.http}/v2/models/m0/stats").json()["model_stats"]
    assert counts["inference_count"] > 2 * counts["execution_count"]
    with asked_without_failures(rack, "m0", 1):
        wait_for(lambda: len(gpus_of(rack, "m0")) == 1, 60, "it retreats", [rack])


@pytest.mark.prove
def test_a_job_trains_beside_them(rack):
    with asked_without_failures(rack, "m0", 1):
        submit_job(rack, rounds=1, sites_min=1)
        wait_for(lambda: rack.get("/1/status")["jobs"][0]["state"] == "finished", 200, "the job ends", [rack])


def test_a_cuda_fault_fails_only_its_request_and_a_second_one_sets_the_model_apart(rack):
    for restarts in (1, 2, 2):
        assert infer(rack, "m1", POISON) >= 500
        with ThreadPoolExecutor(8) as pool:
            assert {*pool.map(lambda name: infer(rack, name), NAMES)} == {200}, rack.log()
        assert sum(worker["restarts"] for worker in workers(rack)) == restarts
    status = rack.get("/1/status")
    assert any("m1:1 has a process of its own" in reason for reason in status["reasons"])
    assert {model["device"] for model in status["models"] if model["name"] in NAMES} == {"gpu"}


@pytest.mark.prove
def test_thirty_idle_models_on_eight_cpu_workers_take_the_memory_of_two_copies_each():
    def total(key):
        return sum(worker[key] for worker in workers(site))

    with big_site(0) as site:
        assert len(workers(site)) == 8
        empty = total("rss_bytes")
        push(site, NAMES, 16)
        wait_for(lambda: total("models") == 60 and not total("loading"), 60, "two copies each", [site])
        wait_for(
            lambda: total("rss_bytes") - empty <= 2.5 * 30 * (16 << 20), 30, "the memory of dropped copies is free"
        )
        assert {infer(site, name) for name in NAMES} == {200}
