"""The header of a GGUF file is read as the package ``gguf`` reads it."""

import contextlib
import random
from pathlib import Path

import pytest
from gguf import GGUFReader

from agent.features.model_servers.drivers.gguf_header import GgufHeader, read_header, task_of
from agent.foundation.errors import Malformed
from tests.unit.workers.tiny_gguf_models import LAYERS, WIDTH, encoder, generator, projector


def header_of(path: Path) -> GgufHeader:
    with path.open("rb") as file:
        return read_header(file.fileno())


def test_it_has_the_values_and_tensors_of_the_file(tmp_path: Path) -> None:
    for path in (generator(tmp_path / "m.gguf", "qwen3moe"), projector(tmp_path / "p.gguf")):
        found, reference = header_of(path), GGUFReader(path)
        assert found.tensors == tuple(tensor.name for tensor in reference.tensors)
        assert [*found.values] == [key for key in reference.fields if not key.startswith("GGUF.")]
        for name, value in found.values.items():
            if not name.endswith(("tokens", "merges")):
                assert reference.fields[name].contents() == ([*value] if isinstance(value, tuple) else value)
        assert found.is_projector == (path.stem == "p")


def test_the_task_follows_from_pooling_and_tensors(tmp_path: Path) -> None:
    paths = (generator(tmp_path / "g"), encoder(tmp_path / "e"), encoder(tmp_path / "r", reranks=True))
    assert [task_of([header_of(path)]) for path in paths] == ["generate", "embedding", "rerank"]


def test_a_token_takes_keys_and_values_of_every_layer(tmp_path: Path) -> None:
    assert header_of(generator(tmp_path / "m")).token_bytes == LAYERS * 2 * WIDTH * 2
    settings = {
        "block_count": 3,
        "attention.head_count": 8,
        "attention.head_count_kv": (0, 2, 0),
        "embedding_length": 80,
    }
    values = {"general.architecture": "x"} | {f"x.{name}": setting for name, setting in settings.items()}
    assert GgufHeader(values, ()).token_bytes == 3 * 2 * (10 + 10) * 2


def test_a_file_that_is_cut_off_or_of_another_kind_is_refused(tmp_path: Path) -> None:
    whole = generator(path := tmp_path / "m").read_bytes()
    for length in (0, 3, 4, 20, 500, 5000, len(whole) // 2):
        path.write_bytes(whole[:length])
        with pytest.raises(Malformed, match="cut off" if length > 3 else "not a GGUF file"):
            header_of(path)


def test_damage_raises_no_other_error(tmp_path: Path) -> None:
    whole, rng = generator(path := tmp_path / "m").read_bytes(), random.Random(1)
    for _ in range(300):
        at = rng.randrange(4, rng.choice((600, 7000)))
        path.write_bytes(whole[:at] + rng.choice((b"\xff" * 8, rng.randbytes(1))) + whole[at + 1 :])
        with contextlib.suppress(Malformed):
            assert header_of(path).token_bytes >= 0
