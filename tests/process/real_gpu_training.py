"""NCCL, FSDP2 and ``torch.compile`` in the sandbox on real NVIDIA GPUs. Only ``make gpu`` runs these."""

from dataclasses import replace

import numpy as np
import pytest
import pytest_asyncio
import torch
from sharded_jobs import EVALUATING_WITH_RUN, TELLING, WITH_RUN, Site, check_against_plain_pytorch

from agent.logic.training.code_report_filter import NO_NCCL
from agent.logic.training.trainer_messages import AttemptFailed

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(1200)]
two_gpus = pytest.mark.skipif(torch.cuda.device_count() < 2, reason="it needs two GPUs")

DEFAULT_LOOP = """
def Model():
    return nn.Sequential(nn.Linear(1, 4), nn.BatchNorm1d(4), nn.Linear(4, 2))

def load(table):
    return torch.arange(len(table["x"]))[:, None] / 10, torch.arange(len(table["x"])) % 2

def evaluate(model, data):
    return {"loss": nn.functional.cross_entropy(model(data[0]), data[1]).item()}
"""
ASKING_FOR_NCCL = """
def train(model, data):
    distributed.init_process_group("nccl")
    distributed.all_reduce(torch.ones(1, device="cuda"))
"""


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def site(tmp_path_factory):
    site = Site(tmp_path_factory.mktemp("site"), gpu=0)
    yield site
    await site.trainers.close()


def allow(site, **permissions):
    site.trainers.limit(None, replace(site.limits, memory_bytes=32 << 30, **permissions))


@pytest.mark.parametrize(
    ("processes", "shard", "may_use_nccl", "may_compile"),
    [
        (1, False, False, True),
        pytest.param(2, False, True, False, marks=two_gpus),
        pytest.param(2, False, False, False, marks=two_gpus),
        pytest.param(2, True, True, False, marks=two_gpus),
        pytest.param(2, True, False, False, marks=two_gpus),
        pytest.param(2, True, True, True, marks=two_gpus),
    ],
)
async def test_gpus_train_as_one_cpu(site, processes, shard, may_use_nccl, may_compile):
    allow(site, may_use_nccl=may_use_nccl, may_compile=may_compile)
    trained = await site.train(f"SHARD, NORM_MAX = {shard}, 0.5{WITH_RUN}{EVALUATING_WITH_RUN}{TELLING}", processes)
    check_against_plain_pytorch(trained, keeps_optimizer=True, norm_max=0.5, tolerance=1e-3)
    for rank in range(processes):
        assert f"on cuda:{rank}, NCCL {may_use_nccl}, compiled {may_compile}" in trained.log


@two_gpus
async def test_the_default_loop_gets_the_same_result_with_nccl(site):
    allow(site, may_use_nccl=True)
    alone, together = [await site.train(DEFAULT_LOOP, processes, share=()) for processes in (1, 2)]
    for name, value in alone.updates[-1].items():
        np.testing.assert_allclose(together.updates[-1][name], value, atol=1e-3, err_msg=name)


@two_gpus
async def test_without_the_permission_the_error_of_nccl_names_the_setting(site):
    allow(site)
    with pytest.raises(AttemptFailed) as raised:
        await site.train(ASKING_FOR_NCCL, 2)
    assert raised.value.summary == NO_NCCL
