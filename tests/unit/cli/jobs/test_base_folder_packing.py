"""Bases of real sizes, as sparse files."""

import json
from dataclasses import replace

import pytest

from agent.cli.jobs.base_model_checks import prepared_base
from agent.drivers.model_files.safetensors_files import read_header
from agent.foundation.errors import UsageError
from agent.logic.bundles.code_bundle import CodeBundle, SourceFile
from agent.logic.bundles.missing_packages import lacking
from agent.logic.federation.job_spec import JobSpec
from agent.wire.messagepack_codec import unpack

SPEC = JobSpec("a", "b", code="a.py", base="model", share=("head.*",))
CODE = CodeBundle("a.py", (SourceFile("a.py", b""),))


def write_sparse(path, names, size):
    """Each tensor begins and ends with its name."""
    places = {name: [number * size, (number + 1) * size] for number, name in enumerate(names)}
    entries = {name: {"dtype": "BF16", "shape": [size // 2], "data_offsets": at} for name, at in places.items()}
    header = json.dumps(entries).encode()
    with path.open("wb") as file:
        file.write(len(header).to_bytes(8, "little") + header)
        for name, (begin, end) in places.items():
            for at in (begin, end - len(name)):
                file.seek(8 + len(header) + at)
                file.write(name.encode())


def sharded(folder, shards, size):
    folder.mkdir()
    files = {f"layer{shard}.{part}": f"{shard}.safetensors" for shard in range(shards) for part in "ab"}
    for shard in range(shards):
        write_sparse(folder / f"{shard}.safetensors", [f"layer{shard}.{part}" for part in "ab"], size)
    (folder / "model.safetensors.index.json").write_text(json.dumps({"weight_map": files}))
    (folder / "config.json").write_text('{"a": 1}')
    (folder / "vocab.txt").write_text("word\n" * 2000)


def test_a_folder_of_140_gb_is_submitted_without_a_copy(tmp_path):
    sharded(tmp_path / "model", shards=28, size=2_500_000_000)
    with prepared_base(SPEC, tmp_path / "job.toml", CODE, will_train=False) as (code, base):
        assert base.content.size == base.path.stat().st_size > 140e9
        assert base.path.stat().st_blocks * 512 < 2 << 20
        tensors = dict(read_header(base.path).tensors)
        vocabulary = tensors.pop("atoll.file/vocab.txt")
        assert len(tensors) == 56
        with base.content.open() as uploaded, base.path.open("rb") as stand_in:
            for name, tensor in [*tensors.items()][::11]:
                for file, at in (
                    (uploaded, tensor.start),
                    (uploaded, tensor.end - len(name)),
                    (stand_in, tensor.start),
                ):
                    file.seek(at)
                    assert file.read(len(name)) == name.encode()
            stand_in.seek(vocabulary.start)
            assert stand_in.read() == b"word\n" * 2000
    as_an_older_site_reads_it = unpack(CodeBundle, code.packed()).needs
    assert "more than 8 GiB" in lacking(as_an_older_site_reads_it, lambda _: None)


def test_a_header_of_more_than_1_mib_is_read(tmp_path):
    write_sparse(tmp_path / "model", [f"{'experts.' * 250}{number}" for number in range(600)], 4096)
    with prepared_base(SPEC, tmp_path / "job.toml", CODE) as (code, _):
        assert code.has_large_files


def test_what_exceeds_a_limit_is_refused_with_the_figures(tmp_path):
    sharded(tmp_path / "model", shards=2, size=75 << 30)
    write_sparse(tmp_path / "file", ["a"], 300 << 30)
    (tmp_path / "header").write_bytes((20 << 20).to_bytes(8, "little") + b"{")
    told = {"model": "300.0 GiB.* 256 GiB", "file": "300.0 GiB.* 256 GiB", "header": "20.0 MiB.* 16 MiB"}
    for base, figures in told.items():
        with pytest.raises(UsageError, match=figures), prepared_base(replace(SPEC, base=base), tmp_path / "job", CODE):
            pass
