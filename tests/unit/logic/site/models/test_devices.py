"""What computes a model, and what other sites make of it."""

from dataclasses import replace

import pytest

from agent.logic.site.models.devices import device_name, model_ready
from agent.logic.site.site_events_and_effects import BlobStored
from agent.wire.gateway_control_messages import model_key
from agent.wire.membership_records import Device
from agent.wire.worker_messages import ModelLoaded
from tests.unit.logic.site.sites_of_one_cluster import World, deployment, model

CPU = ModelLoaded(model_key("m", "1"), ("CPUExecutionProvider",), "{}", 100)
GPU = replace(CPU, providers=("CUDAExecutionProvider", "CPUExecutionProvider"))
FALLEN = replace(CPU, passed_over=("no driver",))
LLAMA = replace(CPU, providers=("llama-server",))


@pytest.mark.parametrize(
    ("reports", "name", "cause"),
    [
        ([CPU], "cpu", ""),
        ([replace(GPU, passed_over=("no TensorRT",))], "gpu", ""),
        ([FALLEN, FALLEN], "cpu fallback", "no driver"),
        ([FALLEN, GPU], "gpu and cpu", "no driver"),
        ([replace(LLAMA, device=Device.GPU)], "gpu", ""),
        ([replace(LLAMA, device=Device.CPU, passed_over=("full",))], "cpu fallback", "full"),
        ([replace(CPU, providers=("ollama",))], "", ""),
    ],
)
def test_the_device_follows_from_all_workers(reports: list[ModelLoaded], name: str, cause: str) -> None:
    ready = model_ready(reports)
    assert (device_name(ready.device), ready.fallback) == (name, cause)


def test_others_see_a_fallback_and_the_capacity_of_the_cpu_until_the_gpu_works_again() -> None:
    world = World()
    one, other = world.add(), world.add(cpu_capacity=0.25)
    world.meet(one, other)
    world.feed(other, BlobStored(model().manifest))
    world.submit(one, model(), deployment(sites=("site-2",)))
    world.run(5)
    for report, device, capacity in ((GPU, Device.GPU, 1), (FALLEN, Device.FALLBACK, 0.25), (GPU, Device.GPU, 1)):
        world.feed(other, model_ready([report]))
        world.run(5)
        member = one.site.swim.members()[other.site.me]
        assert ([served.device for served in member.serving], member.record.capacity) == ([device], capacity)


def test_others_see_the_context_that_an_engine_has_after_each_start() -> None:
    world = World()
    one, other = world.add(), world.add()
    world.meet(one, other)
    world.feed(other, BlobStored(model().manifest))
    world.submit(one, model(), deployment(sites=("site-2",)))
    world.run(5)
    for tokens in (32_768, 8192):
        world.feed(other, model_ready([replace(GPU, context_tokens=tokens)]))
        world.run(5)
        assert [served.context_tokens for served in one.site.swim.members()[other.site.me].serving] == [tokens]
