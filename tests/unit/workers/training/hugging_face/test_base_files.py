"""A large base is mapped in another way, which the job's code must not notice."""

import json
import logging
import os

import pytest
import torch
from safetensors import safe_open

from agent.workers.training.hugging_face.base_files import link_weights

VALUES = [1.0, 2.0]


@pytest.fixture(autouse=True)
def restored(monkeypatch):
    monkeypatch.setattr(os, "environ", os.environ.copy())
    monkeypatch.setattr(logging.getLogger("transformers.modeling_utils"), "filters", [])
    yield
    if "from_file" in vars(torch.UntypedStorage):
        del torch.UntypedStorage.from_file


def sparse_base(folder, size):
    tensors = {
        "small": {"dtype": "F32", "shape": [2], "data_offsets": [0, 8]},
        "large": {"dtype": "U8", "shape": [size], "data_offsets": [8, 8 + size]},
    }
    header = json.dumps(tensors).encode().ljust(256)
    with (path := folder / "weights").open("wb") as file:
        file.write(len(header).to_bytes(8, "little") + header + torch.tensor(VALUES).numpy().tobytes())
        file.truncate(file.tell() + size)
    link_weights(folder, path)
    return path


def test_a_base_that_earlier_releases_took_leaves_pytorch_alone(tmp_path):
    sparse_base(tmp_path, 1 << 30)
    assert "from_file" not in vars(torch.UntypedStorage)


def test_a_base_of_140_gb_gives_its_values_and_is_never_changed(tmp_path):
    path = sparse_base(tmp_path, 140 * 10**9)
    for _ in range(2):
        with safe_open(path, "pt") as file:
            tensor = file.get_tensor("small")
        assert tensor.tolist() == VALUES
        tensor += 1


def test_other_files_are_mapped_as_always(tmp_path):
    sparse_base(tmp_path, 9 << 30)
    torch.UntypedStorage.from_file(str(tmp_path / "own"), True, 4).fill_(7)
    assert (tmp_path / "own").read_bytes() == bytes([7] * 4)
    assert torch.UntypedStorage.from_file(filename=str(tmp_path / "own"), nbytes=2).tolist() == [7, 7]
