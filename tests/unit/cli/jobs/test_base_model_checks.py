"""``agent.cli.jobs.base_model_checks``: what sites get of a base, and mistakes that are reported before uploads."""

import json
from dataclasses import replace

import numpy as np
import pytest
from safetensors.numpy import load, save_file

from agent.cli.jobs.base_model_checks import prepared_base
from agent.cli.jobs.checks_without_data import check_without_data
from agent.foundation.errors import UsageError
from agent.logic.bundles.code_bundle import CodeBundle, SourceFile, parse_bundle
from agent.logic.bundles.missing_packages import lacking
from agent.logic.federation.job_spec import JobSpec
from agent.wire.messagepack_codec import unpack

SPEC = JobSpec("a", "b", code="a.py", base="model.safetensors", share=("head.*",))
CODE = CodeBundle("a.py", (SourceFile("a.py", b""),))
TENSORS = {"a": np.arange(3, dtype="f2"), "b": np.eye(2, dtype="f4"), "c": np.arange(2)}


def prepared(folder, code=CODE, **changes):
    with prepared_base(replace(SPEC, **changes), folder / "job.toml", code) as (bundle, base):
        if base is not None:
            assert base.content.open().read() == base.path.read_bytes()
        return bundle, base and base.path.read_bytes()


def model_folder(folder, *shards):
    folder.mkdir()
    files = {f"{at}.safetensors": names for at, names in enumerate(shards)}
    for file, names in files.items():
        save_file({name: TENSORS[name] for name in names}, folder / file)
    index = {name: file for file, names in files.items() for name in names}
    (folder / "model.safetensors.index.json").write_text(json.dumps({"weight_map": index}))
    for name in ("config.json", "chat_template.jinja", "vocab.txt", "modeling.py"):
        (folder / name).write_text('{"a": 1}')
    return folder


def test_the_base_is_found_beside_the_job_file(tmp_path):
    save_file(TENSORS, tmp_path / "hub")
    (tmp_path / "model.safetensors").symlink_to("hub")
    with prepared_base(SPEC, tmp_path / "job.toml", CODE) as (code, base):
        assert (code, base.path) == (CODE, (tmp_path / "hub").resolve())
    assert prepared(tmp_path, base="") == (CODE, None)
    with pytest.raises(UsageError, match="base but no share"):
        prepared(tmp_path, share=())
    with pytest.raises(UsageError, match="publish_as is for jobs whose base is a directory"):
        prepared(tmp_path, publish_as="language")


def test_other_files_are_refused(tmp_path):
    with pytest.raises(UsageError, match="there is no file"):
        prepared(tmp_path)
    (tmp_path / "model.safetensors").write_bytes(b"PK\x03\x04 a model of torch.save")
    with pytest.raises(UsageError, match=r"cannot be the base of a model.*safetensors"):
        prepared(tmp_path)


def test_a_folder_is_the_same_base_however_it_is_sharded(tmp_path):
    model_folder(tmp_path / "whole", "abc")
    model_folder(tmp_path / "sharded", "c", "ba")
    bundle, content = prepared(tmp_path, base="whole")
    assert prepared(tmp_path, base="sharded") == (bundle, content)
    assert [file.path for file in bundle.files] == ["a.py", "base/chat_template.jinja", "base/config.json"]
    found = load(content)
    assert found.pop("atoll.file/vocab.txt").tobytes() == b'{"a": 1}'
    np.testing.assert_equal(found, TENSORS)
    assert parse_bundle(bundle.packed()) == bundle
    as_an_older_site_reads_it = unpack(CodeBundle, bundle.packed()).needs
    assert "folder as base" in lacking(as_an_older_site_reads_it, lambda _: None)


@pytest.mark.parametrize(
    ("name", "content", "told"),
    [
        ("config.json", None, "has no config.json"),
        ("1.safetensors", None, "it lacks '1.safetensors'"),
        ("1.safetensors", "version https://git-lfs.github.com/spec/v1\n", "cannot be read"),
        ("tokenizer_config.json", "{", "it is no JSON"),
        ("adapter_config.json", "{}", "has an adapter"),
        ("config.json", '{"quantization_config": {"bits": 4}}', "is quantized"),
    ],
)
def test_a_damaged_folder_is_refused(tmp_path, name, content, told):
    file = model_folder(tmp_path / "model", "c", "ab") / name
    file.unlink() if content is None else file.write_text(content)
    with pytest.raises(UsageError, match=told):
        prepared(tmp_path, base="model")


def test_the_code_cannot_have_files_where_the_base_appears(tmp_path):
    model_folder(tmp_path / "model", "abc")
    code = replace(CODE, files=(*CODE.files, SourceFile("base/x.txt", b"")))
    with pytest.raises(UsageError, match="named base"):
        prepared(tmp_path, code, base="model")


def test_a_machine_that_cannot_build_the_model_must_be_told_what_is_published(tmp_path):
    spec = replace(SPEC, needs=("no-such-package",), publish="m")
    code = replace(CODE, has_base_folder=True)
    with pytest.raises(UsageError, match=r"lacks no-such-package.*publish_as"):
        check_without_data(spec, code, tmp_path)
    for kind in ("language", ""):
        assert check_without_data(replace(spec, publish_as=kind), code, tmp_path, has_kind=True).kind == kind
    assert check_without_data(spec, CODE, tmp_path).kind == ""
