"""How much GPU memory a job can count on. The GPU is pretended."""

from types import SimpleNamespace

import pytest
from torch import nn

from agent.workers.training.model_size import measure_gpus, size_of_model


@pytest.mark.parametrize(
    ("takes_run", "has_own_train", "gpu_bytes"), [(True, True, 200), (False, False, 100), (False, True, 0)]
)
def test_only_code_with_run_shards_and_other_own_code_is_only_warned(
    monkeypatch, capsys, takes_run, has_own_train, gpu_bytes
):
    monkeypatch.setattr("torch.cuda.is_available", lambda: True)
    monkeypatch.setattr("torch.cuda.current_device", lambda: 0)
    monkeypatch.setattr("torch.cuda.get_device_properties", lambda _: SimpleNamespace(total_memory=100))
    model = nn.Linear(10, 10).bfloat16()
    model.weight.requires_grad = False
    size = size_of_model(model, (), ties_once=False)
    assert size.training_bytes == 200 + 2 * 20
    assert measure_gpus(size, 2, takes_run=takes_run, has_own_train=has_own_train) == gpu_bytes
    assert ("take 240 B, and the job's GPUs here have 200 B" in capsys.readouterr().out) == (not gpu_bytes)
