"""Which version of its base an adapter gets, and the check of its numbers."""

import json
import math
import struct
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from agent.drivers.model_files.nonfinite_weights import CHUNK_BYTES, find_nonfinite_tensor
from agent.features.model_servers.cli import adapter_format
from agent.foundation.errors import UsageError
from agent.wire.catalog_documents import Deployment, Rollout

WAVES = Rollout("1", 1, (50.0,))


@pytest.mark.parametrize(
    ("rollout", "established", "is_stopped", "refusal"),
    [
        (None, "", False, ""),
        (WAVES, "2", False, ""),
        (WAVES, "1", False, "not ended"),
        (WAVES, "1", True, "taken back"),
    ],
)
def test_a_base_without_a_version_is_that_of_the_deployment(monkeypatch, rollout, established, is_stopped, refusal):
    answers = {
        "list_versions": [SimpleNamespace(version=number, deployed=number == "1") for number in "12"],
        "present_deployment": Deployment("big", "2", (), rollout=rollout),
        "list_rollouts": [SimpleNamespace(established=established, is_stopped=is_stopped)],
    }
    for name, answer in answers.items():
        monkeypatch.setattr(adapter_format, name, Mock(return_value=answer))
    monkeypatch.setattr(adapter_format, "find_body", lambda *asked: asked[-1])
    client = Mock(get=Mock(return_value={"deployment": "", "golden": "", "residency": []}))
    assert adapter_format.find_base(client, "big:1") == "big:1"
    if refusal:
        with pytest.raises(UsageError, match=f"big:1 or big:2.*{refusal}"):
            adapter_format.find_base(client, "big")
    else:
        assert adapter_format.find_base(client, "big") == "big:2"


@pytest.mark.parametrize("last", [0.5, math.nan, math.inf, -math.inf])
@pytest.mark.parametrize(
    ("dtype", "code", "largest"), [("F64", "d", 1e308), ("F32", "f", 3e38), ("BF16", "f", 3e38), ("F16", "e", 65504)]
)
def test_only_nan_and_infinity_are_found_also_at_the_end_of_a_large_tensor(tmp_path, dtype, code, largest, last):
    def encode(number):
        return struct.pack(f"<{code}", number)[2 if dtype == "BF16" else 0 :]

    numbers = (encode(largest) + encode(-largest) + encode(1.0)) * (CHUNK_BYTES // 5) + encode(last)
    tensors = {
        "counts": {"dtype": "U8", "shape": [3], "data_offsets": [0, 3]},
        "matrix": {"dtype": dtype, "shape": [len(numbers) // len(encode(0))], "data_offsets": [3, 3 + len(numbers)]},
    }
    header, path = json.dumps(tensors).encode(), tmp_path / "weights"
    path.write_bytes(len(header).to_bytes(8, "little") + header + b"\xff" * 3 + numbers)
    assert find_nonfinite_tensor(path) == (None if math.isfinite(last) else "matrix")
