"""Files as Hugging Face publishes them, loaded into models of other people."""

from pathlib import Path

import pytest
import torch
from safetensors.torch import save
from torch import nn

from agent.logic.training.trainer_messages import AttemptFailed
from agent.workers.training.base_model import BaseModel
from agent.workers.training.state_dicts import parameters_of
from tests.unit.workers.stored_parameters import content

SHARE = ("*lora*", "head.*")


class Encoder(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.words = nn.Embedding(5, 4)
        self.norm = nn.LayerNorm(4)
        self.out = nn.Linear(4, 5, bias=False)
        self.out.weight = self.words.weight


class Model(nn.Module):
    """Its names are not those of the file."""

    def __init__(self) -> None:
        super().__init__()
        self.encoder = Encoder()
        self.encoder.norm.lora = nn.Linear(1, 1)
        self.head = nn.Linear(4, 2)


PUBLISHED = {
    "words.weight": torch.arange(20.0).reshape(5, 4).bfloat16(),
    "norm.gamma": torch.full((4,), 3.0).half(),
    "norm.beta": torch.full((4,), -1.0),
    "position_ids": torch.arange(512),
}


def load(tensors, model=None, share=SHARE):
    return BaseModel(memoryview(save(tensors, {"format": "pt"}))).load(model or Model(), share)


@pytest.mark.parametrize("start", ["", "bert."])
def test_a_published_file_fills_and_freezes_what_does_not_travel(start: str) -> None:
    model = Model()
    lacking = load({start + name: tensor for name, tensor in PUBLISHED.items()}, model)
    assert lacking == [f"{start}position_ids"]
    assert torch.equal(model.encoder.out.weight, torch.arange(20.0).reshape(5, 4))
    assert model.encoder.norm.weight.tolist() == [3.0] * 4
    assert model.encoder.norm.bias.tolist() == [-1.0] * 4
    trained = [name for name, parameter in model.named_parameters() if parameter.requires_grad]
    assert trained == ["encoder.norm.lora.weight", "encoder.norm.lora.bias", "head.weight", "head.bias"]


@pytest.mark.parametrize(
    ("changes", "share", "told"),
    [
        ({}, ("head.*",), r"'encoder\.norm\.lora\.weight' of the model is neither in the base nor in share"),
        ({"norm.gamma": torch.ones(5)}, SHARE, r"'norm\.gamma' is F32 \[5\] in the base, and torch\.float32 \[4\]"),
        ({"norm.gamma": torch.ones(4, dtype=torch.int8)}, SHARE, r"is I8 \[4\] in the base"),
    ],
)
def test_what_does_not_fit_is_named(changes, share, told) -> None:
    with pytest.raises(AttemptFailed, match=told):
        load(PUBLISHED | changes, share=share)


def test_a_file_of_another_model_is_refused_with_some_of_its_names() -> None:
    with pytest.raises(AttemptFailed, match=r"neither in the base.*the base has conv1\.kernel"):
        load({"conv1.kernel": torch.ones(3)})


def test_a_large_base_is_used_in_place_and_no_model_changes_it_for_the_next(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("agent.logic.training.safetensors_header.OLDER_FILE_BYTES_MAX", 100)
    words = torch.arange(20.0).reshape(5, 4)
    (path := tmp_path / "base").write_bytes(content := save(PUBLISHED | {"words.weight": words}))
    with path.open("rb") as file:
        base = BaseModel(memoryview(content), descriptor=file.fileno())

    def is_in_file(tensor) -> bool:
        lines = [line for line in Path("/proc/self/maps").read_text().splitlines() if line.endswith(str(path))]
        places = [[int(end, 16) for end in line.split()[0].split("-")] for line in lines]
        return any(start <= tensor.data_ptr() < end for start, end in places)

    for _ in range(2):
        base.load(model := Model(), SHARE)
        encoder = model.encoder
        assert torch.equal(encoder.out.weight, words)
        assert encoder.out.weight is encoder.words.weight
        assert is_in_file(encoder.words.weight)
        assert not encoder.words.weight.requires_grad
        assert encoder.norm.weight.tolist() == [3.0] * 4, "another type is converted"
        encoder.words.weight += 1
    assert path.read_bytes() == content


def test_the_result_of_a_job_with_integer_buffers_is_a_base() -> None:
    trained, model = (nn.Sequential(nn.BatchNorm1d(2), nn.Linear(2, 1)) for _ in range(2))
    trained(torch.randn(4, 2))
    result = parameters_of(trained, "x")
    result.tensors["0.num_batches_tracked"][...] = 2.75  # the sites' mean
    BaseModel(memoryview(content(result))).load(model, ("1.*",))
    assert model[0].num_batches_tracked == 3
    assert torch.equal(model[0].running_var, trained[0].running_var)
