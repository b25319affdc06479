"""Which commands the client runs in its own process."""

import sys

import pytest

from agent.cli.command_for_client import parsed
from agent.client import Client, UsageError
from agent.client.operations import find_operation


@pytest.fixture(autouse=True)
def job_files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    job = 'name = "a"\ncode = "main.py"\ndataset = "d"\n'
    (tmp_path / "own.toml").write_text(job)
    (tmp_path / "hub.toml").write_text(job + 'base = "hf:owner/name"\nshare = ["head.*"]\n')


@pytest.mark.parametrize(
    ("here", "apart"),
    [
        ("status", "status paris"),
        ("job submit own.toml", "job submit own.toml --watch"),
        ("job result a-00000000", "job result a-00000000 --mlflow runs.db"),
    ],
)
def test_what_would_print_or_change_the_environment_gets_a_process(here, apart):
    assert find_operation(parsed(here.split(), {})) is not None
    assert find_operation(parsed(apart.split(), {})) is None


@pytest.mark.parametrize("command", ["model push hf:owner/name --name m", "job submit hub.toml"])
def test_a_model_of_hugging_face_needs_no_process(command):
    assert find_operation(parsed(command.split(), {})) is not None


def test_a_push_gets_a_process_if_converters_would_lack_packages_of_this_one(tmp_path, monkeypatch):
    (tmp_path / "lightgbm-4.0.dist-info").mkdir()
    monkeypatch.setattr(sys, "path", [str(tmp_path), *sys.path])
    assert find_operation(parsed(["model", "push", "m.txt"], {"name": "m"})) is None


@pytest.mark.parametrize(
    "call",
    [
        lambda client: client.status(),
        lambda client: client.apply("own.toml"),
        lambda client: client.diff("own.toml"),
        lambda client: client.push("m.onnx", "m"),
        lambda client: client.submit("own.toml"),
        lambda client: client.run("status"),
    ],
)
def test_a_url_alone_never_leads_to_another_site(call):
    with pytest.raises(UsageError, match="a URL serves only"):
        call(Client(url="http://127.0.0.1:1"))


def test_a_wrong_option_is_raised_and_nothing_is_printed(tmp_path, capsys):
    with pytest.raises(UsageError, match="--everywhere"):
        Client(socket=tmp_path / "none").push("m.onnx", "m", everywere=True)
    assert capsys.readouterr() == ("", "")
