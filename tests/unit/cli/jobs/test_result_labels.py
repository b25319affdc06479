"""A job that builds on a result inherits its residency."""

from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
from safetensors.numpy import save_file

from agent.cli.jobs.code_bundling import make_bundle
from agent.cli.jobs.job_residency import settle_residency
from agent.cli.models import result_labels
from agent.foundation.errors import Refused
from agent.logic.federation.job_spec import parse_job_spec
from agent.wire.answers.datasets import DatasetDetails
from tests.unit.workers.recipes_bench import JOB

EARLIER = "earlier-00000001"


@pytest.fixture
def settle(tmp_path, monkeypatch):
    for name in ("code/head.safetensors", "renamed.safetensors", "tuned/model.safetensors"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        save_file({"weight": np.zeros(1)}, tmp_path / name, {"atoll.residency": "DE,FR"})
    (tmp_path / "code/MANIFEST.in").write_text("include *.safetensors")
    (tmp_path / "code/main.py").write_text("def model(): ...")
    (tmp_path / "job.toml").touch()
    jobs = {EARLIER: replace(JOB, residency=("DE", "FR"))}
    monkeypatch.setattr(result_labels, "find_body", lambda *words: jobs.get(words[-1]))

    def common(_path, label, within):
        return {"common_residency": [name for name in label.split() if name in within.split()]}

    def settle(of_dataset=(), **keys):
        spec, file = (
            parse_job_spec({"name": "a", "dataset": "b", "code": "code/main.py", **keys}),
            tmp_path / "job.toml",
        )
        dataset = DatasetDetails.read({"residency": [*of_dataset]})
        code = make_bundle(spec, file)
        return settle_residency(Mock(get=common), spec, file, code, dataset, is_given="residency" in keys)

    return settle


@pytest.mark.parametrize(
    "keys", [{"start": "renamed.safetensors"}, {"base": "renamed.safetensors"}, {"base": "tuned"}, {"code": "code"}]
)
def test_a_job_stays_within_the_label_of_its_files(settle, keys):
    assert settle(**keys) == ("DE", "FR")
    assert settle(residency=["FR"], **keys) == settle(of_dataset=["FR", "US"], **keys) == ("FR",)
    for wider in ([], ["DE", "US"]):
        with pytest.raises(Refused, match="safetensors may be in DE, FR only"):
            settle(residency=wider, **keys)
    with pytest.raises(Refused, match="no place is left for the job"):
        settle(of_dataset=["US"], **keys)


def test_a_job_inherits_from_the_job_that_it_starts_from(settle):
    assert settle(start=f"{EARLIER}:best") == ("DE", "FR")
    assert settle(start="unknown-00000001") == settle() == ()


@pytest.mark.parametrize(
    ("base", "residency"),
    [("final.safetensors", ("DE", "FR")), ("fine-tuned/adapter", ("DE", "FR")), ("own.safetensors", ())],
)
def test_files_without_a_label_are_known_by_their_place_in_a_result(settle, tmp_path: Path, base, residency):
    (tmp_path / "out/fine-tuned/adapter").mkdir(parents=True)
    (tmp_path / "out/job.json").write_text(f'{{"id": "{EARLIER}"}}')
    for name in ("final", "own"):
        save_file({"weight": np.zeros(1)}, tmp_path / f"out/{name}.safetensors")
    assert settle(base=f"out/{base}") == residency
