"""Models that are sharded among a site's processes (FSDP2 over gloo) train as in one plain PyTorch process."""

from dataclasses import replace

import numpy as np
import pytest
import pytest_asyncio
from daemon_cluster import has_finished, that_met, wait_for
from sharded_jobs import EVALUATING_WITH_RUN, TELLING, WITH_RUN, Site, check_against_plain_pytorch

pytestmark = [pytest.mark.process, pytest.mark.timeout(300)]

AS_UNDER_TORCHRUN = """
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

def sharded(model):
    mesh = init_device_mesh("cpu", MESH, mesh_dim_names=("replicate", "shard")[-len(MESH):])
    for part in (model.blocks[0], model.blocks[1], model):
        fully_shard(part, mesh=mesh, mp_policy=MixedPrecisionPolicy(reduce_dtype=torch.float32))
    return model

def train(model, data):
    distributed.init_process_group("gloo")
    steps(sharded(model), make_optimizer(model), distributed.get_rank(), distributed.get_world_size())
    destroy_process_group()
"""
KEEPING_THE_FIRST_MODEL = """
kept = []

def train(model, data):
    distributed.init_process_group("gloo")
    if not kept:
        kept.append(sharded(model))
    steps(kept[0], make_optimizer(kept[0]), distributed.get_rank(), distributed.get_world_size())
"""
WITH_LORA = """
import peft, transformers

def Model():
    config = transformers.LlamaConfig(
        vocab_size=11, hidden_size=16, intermediate_size=16, num_hidden_layers=2, num_attention_heads=2,
        tie_word_embeddings=True, use_cache=False, initializer_range=0.2,
    )
    base = transformers.LlamaForCausalLM(config).bfloat16()
    return peft.get_peft_model(base, peft.LoraConfig(r=3, target_modules=["q_proj", "v_proj"]))

def train(model, data, run):
    model = run.parallelize(model, shard=True)
    optimizer = run.keep("optimizer", lambda: make_optimizer(model))
    for _ in range(3):
        tokens = TOKENS[run.rank :: run.processes]
        with torch.autocast("cpu", torch.bfloat16):
            model(input_ids=tokens, labels=tokens).loss.backward()
        optimizer.step()
        optimizer.zero_grad()

def evaluate(model, data):
    return {"loss": model(input_ids=TOKENS, labels=TOKENS).loss.item()}
"""
ON_ROWS = """
import torch
from torch import nn

def model():
    return nn.Sequential(nn.Linear(1, 5), nn.Tanh(), nn.Linear(5, 2))

def load(table):
    return table["x"][:, None], table["y"].long()

def train(model, data, run):
    model = run.parallelize(model, shard=True)
    optimizer = run.keep("optimizer", lambda: torch.optim.Adam(model.parameters(), 0.05))
    print("processes:", run.processes)
    for inputs, targets in run.batches(data):
        nn.functional.cross_entropy(model(inputs), targets).backward()
        optimizer.step()
        optimizer.zero_grad()

def evaluate(model, data, run):
    return {"loss": nn.functional.cross_entropy(run.parallelize(model, shard=True)(data[0]), data[1]).item()}
"""


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def site(tmp_path_factory):
    site = Site(tmp_path_factory.mktemp("site"))
    yield site
    await site.trainers.close()


@pytest.mark.parametrize(
    ("processes", "shard", "evaluation"),
    [(1, True, ""), (2, True, ""), (3, True, EVALUATING_WITH_RUN), (2, False, EVALUATING_WITH_RUN)],
    ids=["alone", "sharded", "sharded by evaluate", "replicated"],
)
@pytest.mark.asyncio(loop_scope="module")
async def test_one_code_with_a_kept_optimizer_works_with_any_number_of_processes(site, processes, shard, evaluation):
    trained = await site.train(f"SHARD, NORM_MAX = {shard}, 0.5{WITH_RUN}{evaluation}", processes)
    check_against_plain_pytorch(trained, keeps_optimizer=True, norm_max=0.5)
    assert trained.log.count("runs uncompiled, because torch.compile needs [training.code] compile") == processes


@pytest.mark.asyncio(loop_scope="module")
async def test_shards_get_the_proximal_term(site):
    trained = await site.train(f"SHARD, NORM_MAX = True, None{WITH_RUN}", 2, proximal=1.0)
    check_against_plain_pytorch(trained, keeps_optimizer=True, proximal=1.0)


@pytest.mark.parametrize("mesh", [(2,), pytest.param((2, 2), marks=pytest.mark.prove)])
@pytest.mark.asyncio(loop_scope="module")
async def test_code_for_torchrun_shards_a_new_model_in_each_round(site, mesh):
    trained = await site.train(f"MESH = {mesh}{AS_UNDER_TORCHRUN}", int(np.prod(mesh)))
    check_against_plain_pytorch(trained, keeps_optimizer=False)


@pytest.mark.asyncio(loop_scope="module")
async def test_code_that_holds_on_to_its_first_sharded_model_still_learns(site):
    trained = await site.train(f"MESH = (2,){AS_UNDER_TORCHRUN}{KEEPING_THE_FIRST_MODEL}", 2)
    check_against_plain_pytorch(trained, keeps_optimizer=False)


@pytest.mark.prove
@pytest.mark.asyncio(loop_scope="module")
async def test_lora_on_a_frozen_model_of_transformers_trains_in_mixed_precision(site):
    alone, sharded = [await site.train(WITH_LORA, processes, share=("*.lora_*",)) for processes in (1, 2)]
    assert alone.losses[-1] < alone.losses[0] - 0.1
    assert sharded.losses == pytest.approx(alone.losses, abs=0.01)


@pytest.mark.prove
@pytest.mark.timeout(900)
@pytest.mark.asyncio(loop_scope="module")
async def test_a_sharded_model_is_compiled_where_the_site_allows_it(site):
    source = f"SHARD, NORM_MAX = True, 0.5{WITH_RUN}{EVALUATING_WITH_RUN}{TELLING}"
    site.trainers.limit(None, replace(site.limits, may_use_nccl=True, may_compile=True))
    try:
        trained = await site.train(source, 2)
    finally:
        site.trainers.limit(None, site.limits)
    check_against_plain_pytorch(trained, keeps_optimizer=True, norm_max=0.5)
    assert "on cpu, NCCL False, compiled True" in trained.log


@pytest.mark.prove
def test_sites_with_different_numbers_of_processes_train_and_publish_one_model():
    processes = {"berlin": 2, "bonn": 1}

    def allow(site):
        (site.folder / "rows.csv").write_text("x,y\n" + "".join(f"{n / 40 - 1},{int(n > 40)}\n" for n in range(80)))
        dataset = f'[datasets.rows]\npath = "{site.folder / "rows.csv"}"\ncode = "signers"'
        site.configure(f"{dataset}\n[training.code]\nprocesses = {processes[site.name]}\nnccl = true")

    with that_met(dict.fromkeys(processes, "DE"), allow) as sites:
        (sites[0].folder / "main.py").write_text(ON_ROWS)
        keys = 'name = "j"\ncode = "main.py"\ndataset = "rows"\nrounds = 2\nbatch = 12\nsites_min = 2\nseed = 1\n'

        def final_loss(more):
            (sites[0].folder / "job.toml").write_text(keys + more)
            job = sites[0].json("job", "submit", str(sites[0].folder / "job.toml"))["id"]
            wait_for(lambda: has_finished(sites[0].get(f"/1/jobs/{job}")), 120.0, "the job ends", sites)
            return job, sites[0].get(f"/1/jobs/{job}")["final"]["loss"]

        job, loss = final_loss('processes = 4\npublish = "sharded"')
        for site in sites:
            assert f"processes: {processes[site.name]}" in site.json("job", "logs", job)["log"]
        assert sites[0].get(f"/1/jobs/{job}")["published"]
        assert loss == pytest.approx(final_loss("")[1], rel=1e-4)
