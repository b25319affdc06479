"""Jobs of real sizes at real sites: bfloat16, tied weights, a site that is too small, and large models.

``make prove`` adds 150 million trained parameters, and a base of more than 8 GiB. ``pytest -s`` prints their figures.
"""

import contextlib
import json
import shutil
import subprocess
import threading
import time
from pathlib import Path

import numpy as np
import psutil
import pytest
import torch
from daemon_cluster import ATOLL, FinalFailure, that_met, wait_for
from released_sites import released_program
from safetensors.torch import load_file, save_file

from agent.cli.jobs.base_model_checks import prepared_base
from agent.cli.jobs.checks_without_data import check_without_data
from agent.cli.jobs.code_bundling import make_bundle
from agent.logic.federation.job_spec import JobSpec
from agent.logic.training.parameter_header import LENGTH_BYTES

pytestmark = [pytest.mark.process, pytest.mark.timeout(1800)]
GIB = 1 << 30
WITHOUT_RUN = """
import torch
from torch import nn

class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.words = nn.Embedding(2048, 256, dtype=torch.bfloat16)
        self.head = nn.Linear(256, 2048, bias=False, dtype=torch.bfloat16)
        self.head.weight = self.words.weight
        self.drift = nn.Parameter(torch.ones(2, dtype=torch.bfloat16))
        self.register_buffer("spread", torch.tensor([[1.0, 0.003]]))

    def forward(self, tokens):
        return self.head(self.words(tokens))

def load(table):
    return table["a"].long(), table["y"].long()

@torch.no_grad()
def train(model, data):
    model.words.weight[0] += 1
    model.drift += 2**-7  # one unit in the last place
    model.spread /= 8

def evaluate(model, data):
    return {"loss": model.drift[0]}
"""
TIED = WITHOUT_RUN.replace("def train(model, data):", "def train(model, data, run):\n    list(run.batches(data))")
WIDE = """
import torch
from torch import nn

def model():
    return nn.Sequential(nn.Linear(1, 4096), *(nn.Linear(4096, 4096) for _ in range(9)), nn.Linear(4096, 1))

def load(table):
    return table["a"][:, None] / 40, table["y"][:, None] / 40

def train(model, data):
    optimizer = torch.optim.AdamW(model.parameters(), 1e-6)
    nn.functional.mse_loss(model(data[0]), data[1]).backward()
    optimizer.step()
"""
LORA = """
import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForSequenceClassification

def model():
    base = AutoModelForSequenceClassification.from_pretrained("base", dtype=torch.bfloat16)
    return get_peft_model(base, LoraConfig(task_type="SEQ_CLS", target_modules=["q_proj", "v_proj"]))

def load(table):
    return table["a"].long()[:8, None] * 50_000 + torch.arange(1, 5), table["y"].long()[:8] % 2

def train(model, data):
    optimizer = torch.optim.AdamW(model.parameters(), 1e-4)
    model(input_ids=data[0], labels=data[1]).loss.backward()
    optimizer.step()

def evaluate(model, data):
    return {"loss": model(input_ids=data[0], labels=data[1]).loss}
"""


def binding(**settings):
    """Give each site a table, and those that are named these lines of ``[training.code]``."""

    def bind(site):
        data = site.folder / "rows.csv"
        data.write_text("a,y\n" + "".join(f"{row},{row + 1}\n" for row in range(40)))
        limits = settings.get(site.name, "")
        site.configure(f'[datasets.rows]\npath = "{data}"\ncode = "signers"\n[training.code]\n{limits}')

    return bind


def job_file(site, code, **keys) -> str:
    (site.folder / "main.py").write_text(code)
    keys = {"name": "sizes", "code": "main.py", "dataset": "rows", "rounds": 1, **keys}
    (site.folder / "job.toml").write_text("".join(f"{key} = {json.dumps(value)}\n" for key, value in keys.items()))
    return str(site.folder / "job.toml")


def finished(site, job_id):
    def ended():
        job = site.get(f"/1/jobs/{job_id}")
        if job["state"] == "failed":
            raise FinalFailure(job["reason"] + site.cli("job", "logs", job_id).stdout)
        return job if job["state"] == "finished" else None

    return wait_for(ended, 900, "the job ends", [site])


def run(site, code, **keys):
    return finished(site, site.json("job", "submit", job_file(site, code, **keys))["id"])


def final_of(site, job, path: Path):
    path.write_bytes(b"".join(site.admin.download(f"/1/jobs/{job['id']}/result/final")))
    return load_file(path)


def last_parameters(site, job) -> Path:
    """The blob that has travelled; its manifest has the same name."""
    return max(site.state_dir.rglob(job["rounds_done"][-1]["parameters"]), key=lambda path: path.stat().st_size)


@pytest.fixture(scope="module")
def sites():
    small = f"update_mib = 1\n[storage]\nblob_bytes_max = {32 << 20}"
    with that_met({"hub": "DE", "tower": "DE", "small": "DE"}, binding(small=small)) as running:
        yield running


@pytest.mark.parametrize("keys", [{"update_bits": 8}, {"ranges": 2}, {"update_bits": 4, "ranges": 2, "result_bits": 4}])
def test_tied_weights_travel_once_bfloat16_keeps_small_steps_and_buffers_get_the_mean(sites, tmp_path, keys) -> None:
    hub, namespace = sites[0], {}
    exec(TIED, namespace)
    model = namespace["Model"]()
    torch.nn.init.zeros_(model.words.weight)
    start = {name: tensor for name, tensor in model.state_dict().items() if name != "head.weight"}
    save_file(start, hub.folder / "start.safetensors")
    start_spread = model.spread.clone()

    job = run(hub, TIED, rounds=3, outer="nesterov", outer_rate=0.125, start="start.safetensors", **keys)

    final = final_of(hub, job, tmp_path / "final")
    model.load_state_dict(final, strict=True)
    torch.testing.assert_close(final["spread"], start_spread / 8**3, rtol=1e-5, atol=0)
    assert torch.equal(final["head.weight"], final["words.weight"])
    travelled = last_parameters(hub, job)
    assert travelled.stat().st_size < 0.51 * (tmp_path / "final").stat().st_size
    # Each outer step is less than half of what bfloat16 can add to 1.
    wanted = torch.nn.Parameter(torch.ones(2))
    outer = torch.optim.SGD([wanted], lr=0.125, momentum=0.9, nesterov=True)
    for _ in range(3):
        wanted.grad = torch.full((2,), -(2**-7))
        outer.step()
    torch.testing.assert_close(final["drift"], wanted.detach(), rtol=0, atol=1e-6)
    assert final["words.weight"][0].min() > 0.5


def run_released_job(hub, tmp_path):
    """Check a job without new keys against what release 0.5 computes: each site sends its rounded values."""
    code = WITHOUT_RUN.replace("0.003]]))", "0.003]]), persistent=False)")  # that release knows no marked buffers
    job = run(hub, code, rounds=3, sites_min=2, outer="momentum", outer_rate=0.125)
    final, drift, velocity = final_of(hub, job, tmp_path / "final"), torch.ones(2), 0.0
    for _ in range(3):
        velocity = 0.9 * velocity + (drift.bfloat16() + 2**-7).float() - drift
        drift = drift + 0.125 * velocity
    torch.testing.assert_close(final["drift"], drift, rtol=0, atol=1e-6)
    travelled = last_parameters(hub, job)
    assert travelled.read_bytes() == (tmp_path / "final").read_bytes(), "tied weights travel under each name"
    return job


def test_a_job_without_new_keys_stays_as_it_was_also_if_all_sites_are_new(sites, tmp_path) -> None:
    run_released_job(sites[0], tmp_path)


def test_a_buffer_gets_the_mean_also_without_run(sites, tmp_path) -> None:
    job = run(sites[0], WITHOUT_RUN, rounds=2, outer="nesterov", update_bits=4)
    spread = final_of(sites[0], job, tmp_path / "final")["spread"]
    torch.testing.assert_close(spread, torch.tensor([[1.0, 0.003]]) / 8**2, rtol=1e-5, atol=0)


def test_a_result_with_tied_weights_starts_another_job_and_keeps_its_residency_as_a_base(sites) -> None:
    hub = sites[0]
    first = run(hub, TIED, residency=["DE"])
    final_of(hub, first, hub.folder / "result.safetensors")
    file = job_file(hub, TIED, base="result.safetensors", share=["drift"], residency=[])
    assert "result.safetensors may be in DE only" in hub.cli("job", "submit", file, ok=False).stderr
    second = run(hub, TIED, start=first["id"])
    assert final_of(hub, second, hub.folder / "result.safetensors")["drift"].tolist() == [1 + 2 * 2**-7] * 2
    assert b'"atoll.residency":"DE"' in (hub.folder / "result.safetensors").read_bytes()


def test_a_site_that_is_too_small_stays_out_and_says_why(sites) -> None:
    hub = sites[0]
    job_id = hub.json("job", "submit", job_file(hub, TIED, sites_min=2, rounds=10_000))["id"]
    told = "a file of the job's 524,000 parameters takes 2.0 MiB, and the site allows 1.0 MiB; raise [training.code]"
    wait_for(lambda: told in hub.cli("job", "show", job_id).stdout, 60, "the reason is shown", sites)
    rounds = wait_for(lambda: hub.get(f"/1/jobs/{job_id}")["rounds_done"], 60, "the others train", sites)
    hub.cli("job", "cancel", job_id)
    assert {update["name"] for update in rounds[0]["counted"]} == {"hub", "tower"}


def test_no_more_than_200_mib_leave_a_private_dataset_by_default(sites) -> None:
    hub = sites[0]
    code = WITHOUT_RUN.replace("torch.ones(2,", "torch.ones(60_000_000,")
    job_id = hub.json("job", "submit", job_file(hub, code))["id"]
    told = "the site allows 200.0 MiB; raise [training.code] update_mib"
    wait_for(lambda: told in hub.cli("job", "show", job_id).stdout, 60, "the reason is shown", sites)
    assert not hub.get(f"/1/jobs/{job_id}")["rounds_done"]


def test_a_site_without_room_for_the_base_says_so(sites) -> None:
    hub = sites[0]
    save_file({"words.weight": torch.rand(2048, 256), "unused": torch.rand(1 << 23)}, hub.folder / "base.safetensors")
    job_id = hub.json("job", "submit", job_file(hub, TIED, base="base.safetensors", share=["drift"], sites_min=3))["id"]
    told = "no room for the fixed part of the job's model: the quota for blobs is used up; 34.0 MiB more are needed"
    wait_for(lambda: told in hub.cli("job", "show", job_id).stdout, 90, "the reason is shown", sites)
    hub.cli("job", "cancel", job_id)


@contextlib.contextmanager
def measured(what):
    """Print the time of the block; yield the most memory without files that each process of these tests has held."""
    peaks, is_over, began_at = {"all": 0, "one": 0}, threading.Event(), time.monotonic()

    def watch():
        while not is_over.wait(0.2):
            held = [0]
            for process in psutil.Process().children(recursive=True):
                with contextlib.suppress(psutil.Error):
                    memory = process.memory_info()
                    held.append(memory.rss - memory.shared)
            peaks.update(all=max(peaks["all"], sum(held)), one=max(peaks["one"], *held))

    watcher = threading.Thread(target=watch)
    watcher.start()
    try:
        yield peaks
    finally:
        is_over.set()
        watcher.join()
    figures = f"{peaks['one'] / GIB:.2f} GiB in one process, {peaks['all'] / GIB:.2f} GiB in all"
    print(f"{what}: {time.monotonic() - began_at:.0f} s, {figures}")  # noqa: T201 - the figures for the manual


@pytest.mark.prove
def test_150_million_parameters_train_once_they_may_leave_the_sites(tmp_path) -> None:
    limit = "update_mib = 600"
    with that_met({"hub": "DE", "tower": "DE"}, binding(hub=limit, tower=limit)) as (hub, _):
        with measured("two rounds of 151 million parameters"):
            job = run(hub, WIDE, rounds=2, outer="nesterov")
        assert [len(row["counted"]) for row in job["rounds_done"]] == [2, 2]
        assert sum(tensor.numel() for tensor in final_of(hub, job, tmp_path / "final").values()) > 150e6
        (tmp_path / "final").unlink()


def write_large_base(folder: Path, words: int, width: int) -> None:
    """A classifier of transformers in two shards, one of which has an embedding that was never in memory."""
    import transformers  # noqa: PLC0415 - it takes seconds

    sizes = {"hidden_size": width, "intermediate_size": 256, "num_hidden_layers": 1, "num_attention_heads": 16}
    config = transformers.LlamaConfig(vocab_size=8, pad_token_id=0, **sizes)
    state = transformers.LlamaForSequenceClassification(config).bfloat16().state_dict()
    config.vocab_size, embedding = words, "model.embed_tokens.weight"
    config.save_pretrained(folder)
    del state[embedding]
    save_file(state, folder / "layers.safetensors")
    files = dict.fromkeys(state, "layers.safetensors") | {embedding: "words.safetensors"}
    (folder / "model.safetensors.index.json").write_text(json.dumps({"weight_map": files}))
    header = json.dumps({embedding: {"dtype": "BF16", "shape": [words, width], "data_offsets": [0, 2 * words * width]}})
    rng, rows = np.random.default_rng(1), 10_000
    with (folder / "words.safetensors").open("wb") as file:
        file.write(len(header).to_bytes(LENGTH_BYTES, "little") + header.encode())
        for _ in range(words // rows):
            bits = rng.bit_generator.random_raw(rows * width // 4).view(np.uint16)
            file.write(bits & 0x80FF | 0x3C00)  # magnitudes from 2**-7 to 2**-5


@pytest.mark.prove
def test_lora_trains_on_a_base_of_more_than_8_gib(tmp_path) -> None:
    assert shutil.disk_usage(tmp_path).free > 30 * GIB, "this test needs 30 GiB of free disk space"
    limit = "memory_mib = 2000"
    with that_met({"hub": "DE", "tower": "DE"}, binding(hub=limit, tower=limit)) as (hub, tower):
        write_large_base(hub.folder / "base", words=2_200_000, width=2048)
        assert (hub.folder / "base/words.safetensors").stat().st_size > 8 * GIB
        file = job_file(hub, LORA, base="base", share=["*lora_*", "*modules_to_save*"])
        with measured("submission of 8.4 GiB") as at_submission:
            words = [*ATOLL, "job", "submit", file, "--json", "--config", str(hub.config)]
            done = subprocess.run(words, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        shutil.rmtree(hub.folder / "base")
        with measured("from there to the job's end") as in_training:
            job = finished(tower, json.loads(done.stdout)["id"])
        assert len(job["rounds_done"][0]["counted"]) == 2
        assert max(at_submission["one"], in_training["one"]) < 2 * GIB, "the base is mapped"
        for site in (hub, tower):
            used = sum(path.lstat().st_blocks * 512 for path in site.state_dir.rglob("*"))
            assert used < 9 * GIB, "one copy"

        with measured("result"):
            done = tower.cli("job", "result", job["id"], "--out", str(tmp_path / "out"), timeout_s=600)
        assert "no merged model" in done.stderr
        adapter = load_file(tmp_path / "out/fine-tuned/adapter/adapter_model.safetensors")
        assert all(tensor.any() for name, tensor in adapter.items() if "lora_B" in name)
        assert sum("lora_B" in name for name in adapter) == 2


@pytest.mark.prove
def test_a_site_of_the_last_release_computes_the_same_update_in_bfloat16(tmp_path) -> None:
    def bind(site):
        binding()(site)
        if site.name == "old":
            site.program = released_program(tmp_path / "released")

    with that_met({"hub": "DE", "old": "DE"}, bind) as (hub, _):
        for row in run_released_job(hub, tmp_path)["rounds_done"]:
            new, old = row["counted"]
            assert new["update"] == old["update"]


@pytest.mark.prove
def test_a_sparse_llama_of_140_gb_passes_the_checks_of_a_submission(tmp_path) -> None:
    import transformers  # noqa: PLC0415 - it takes seconds

    sizes = {"hidden_size": 8192, "intermediate_size": 28672, "num_hidden_layers": 80, "vocab_size": 128_256}
    config = transformers.LlamaConfig(num_attention_heads=64, num_key_value_heads=8, **sizes)
    config.save_pretrained(folder := tmp_path / "base")
    with torch.device("meta"):
        state = transformers.LlamaForCausalLM(config).state_dict()
    for name, tensor in state.items():
        entry = {"dtype": "BF16", "shape": tensor.shape, "data_offsets": [0, 2 * tensor.numel()]}
        header = json.dumps({name: entry}).encode()
        with (folder / f"{name}.safetensors").open("wb") as file:
            file.write(len(header).to_bytes(LENGTH_BYTES, "little") + header)
            file.write(torch.rand(64).bfloat16().view(torch.uint8).numpy())
            file.truncate(LENGTH_BYTES + len(header) + 2 * tensor.numel())
    index = {"weight_map": {name: f"{name}.safetensors" for name in state}}
    (folder / "model.safetensors.index.json").write_text(json.dumps(index))
    (tmp_path / "main.py").write_text(
        LORA.replace("SequenceClassification", "CausalLM").replace("SEQ_CLS", "CAUSAL_LM")
    )
    spec = JobSpec("llama", "rows", code="main.py", base="base", share=("*lora_*",))
    file = tmp_path / "job.toml"
    with prepared_base(spec, file, make_bundle(spec, file), will_train=False) as (code, base):
        assert base.content.size > 140e9
        with measured("building the model") as peaks:
            assert check_without_data(spec, code, base.path).kind == "language", "a trainer has built it"
    assert peaks["one"] < 2 * GIB
