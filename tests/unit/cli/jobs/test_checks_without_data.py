"""What can be known without data refuses a job at its submission."""

import tomllib
from unittest.mock import Mock

import pytest

from agent.cli.jobs.checks_without_data import check_without_data, foreseen_differences
from agent.cli.jobs.code_bundling import make_bundle
from agent.drivers.training.job_files import parse_job_file
from agent.foundation.errors import UsageError

pytestmark = [pytest.mark.process, pytest.mark.usefixtures("forks")]

MODEL = "import torch\ndef model():\n    return torch.nn.Linear(2, 2)\n"


def check(folder, source, more=""):
    text = f'name = "a"\ncode = "a.py"\ndataset = "d"\npublish = "a"\n{more}'
    (folder / "a.py").write_text(source)
    spec = parse_job_file(tomllib.loads(text), text)
    return check_without_data(spec, make_bundle(spec, folder / "job.toml"), None).kind


@pytest.mark.parametrize(
    ("source", "more", "told"),
    [
        (f"{MODEL}def example():\n    return torch.zeros(1, 3)", "", "shapes cannot be multiplied"),
        (MODEL, "[privacy]\nepsilon = 3.0", "define example"),
    ],
)
def test_a_job_that_could_not_publish_is_refused(tmp_path, source, more, told) -> None:
    with pytest.raises(UsageError, match=told):
        check(tmp_path, source, more)


def test_a_package_that_only_the_sites_have_is_left_to_them(tmp_path) -> None:
    assert check(tmp_path, f"import known_at_the_sites\n{MODEL}") == ""


def test_submit_says_what_it_needs_to_foresee_an_inheritance(tmp_path) -> None:
    (tmp_path / "a.py").write_text(MODEL)
    spec = parse_job_file({"name": "a", "code": "a.py", "dataset": "d", "publish": "a"})
    served = Mock(contract="{}", columns=lambda _: (), warnings=lambda _: [])
    (warning,) = foreseen_differences(spec, make_bundle(spec, tmp_path / "job.toml"), None, served, "")
    assert "submit reads no dataset; define example" in warning


def test_a_model_that_is_too_large_for_onnx_is_told_at_once(tmp_path, capsys) -> None:
    check(tmp_path, "import torch\ndef model():\n    return torch.nn.ParameterList([torch.empty(600_000_000)])\n")
    assert "take 2.2 GiB in an ONNX file, which may have 2.0 GiB" in capsys.readouterr().err
    check(tmp_path, MODEL)
    assert not capsys.readouterr().err
