"""What the Python client does in its own process, at a real site."""

import asyncio
import json
import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import psutil
import pytest
import xgboost
from daemon_cluster import found, running, scratch, wait_for

from agent.client import CatalogEntry, Client, CommandFailed, UsageError, commands

pytestmark = pytest.mark.process
DOUBLE = Path(__file__).parents[3] / "examples/double.onnx"
POLICY = 'name = "{name}"\n[policy.{name}]\nmodels = ["{name}"]\nanswer_in = ["DE"]\n'
INTERRUPTED = """import sys
from agent.client import Client
try:
    Client(sys.argv[1]).push(sys.argv[2], "interrupted")
except KeyboardInterrupt:
    print("stopped", flush=True)
    sys.stdin.read()
"""


@pytest.fixture(scope="module")
def berlin():
    with scratch() as folder, running(berlin := found(folder, "berlin")):
        berlin.start().wait_ready()
        yield berlin


@pytest.fixture
def site(berlin, monkeypatch):
    """A client that may start no command, and whose user sits at a terminal that it may not read."""
    monkeypatch.setattr(commands, "run_process", lambda *_, **__: pytest.fail("a command was started"))
    monkeypatch.setattr(sys, "stdin", Mock(spec=["isatty"], isatty=lambda: True))
    return Client(berlin.config)


def test_reads_give_what_the_commands_print(site, berlin, tmp_path):
    site.push(DOUBLE, "read")
    (tmp_path / "job.toml").write_text('name = "idle"\nrecipe = "mnist-2nn"\ndataset = "absent"\n')
    job = site.submit(tmp_path / "job.toml", wait=False)
    job.cancel()
    assert site.status()["name"] == "berlin"
    for command in ("status", "members", "model list", "job list", f"job show {job.id}"):
        printed = json.loads(berlin.cli(*command.split(), "--json").stdout)
        assert outline(site.run(command)) == outline(printed), command


def test_a_model_of_hugging_face_is_pushed_without_a_command(site):
    assert site.push("hf:Xenova/all-MiniLM-L6-v2/onnx/model_quantized.onnx", "fetched") == "fetched:1"


def outline(answer):
    """Return the keys of an answer and of its first rows; their values change with time."""
    rows = {
        key: value[0]
        for key, value in answer.items()
        if key in ("members", "models", "jobs") and isinstance(value, list)
    }
    return {*answer}, {key: {*row} for key, row in rows.items()}


def test_a_file_is_compared_applied_and_pruned(site, berlin, tmp_path):
    (file := tmp_path / "fleet.toml").write_text(POLICY.format(name="home"))
    assert [(entry.name, entry.state) for entry in site.diff(file).changed] == [("home", "new")]
    with pytest.raises(CommandFailed, match="exit code 3") as failed:
        site.run("diff", file)
    assert failed.value.result == json.loads(berlin.cli("diff", str(file), "--json", ok=False).stdout)
    assert site.apply(file).differs
    assert site.diff(file).entries == (CatalogEntry("policy", "home", "unchanged"),)
    assert site.run("apply", file)["changed"] == []
    file.write_text('name = "home"\n')
    assert [entry.state for entry in site.apply(file, prune=True).changed] == ["pruned"]
    assert not site.diff(file, prune=True).differs


def test_a_loss_is_refused_without_a_question_unless_it_is_confirmed(site, tmp_path):
    site.push(DOUBLE, "moved")
    with pytest.raises(UsageError, match="berlin would lose moved"):
        site.push(DOUBLE, "moved", sites=["paris"])
    (file := tmp_path / "fleet.toml").write_text('[deployment.moved]\nversion = "1"\nsites = ["paris"]\n')
    with pytest.raises(UsageError, match="berlin would lose moved"):
        site.apply(file)
    assert site.apply(file, yes=True).differs


def read_process_state():
    handlers = [signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGCHLD)]
    return Path.cwd(), dict(os.environ), handlers, sys.stdout, sys.stderr


def test_threads_push_beside_a_loop_with_one_admin_client_and_leave_the_process_alone(site, monkeypatch, capsys):
    connect = Mock(wraps=commands.admin_client)
    monkeypatch.setattr(commands, "admin_client", connect)
    names = [f"double-{number}" for number in range(3)]

    async def notebook():
        before = read_process_state()
        with ThreadPoolExecutor(len(names)) as threads:
            pushed = threads.map(lambda name: site.push(DOUBLE, name, no_wait=True), names)
            assert site.push(DOUBLE, "beside", version="7", no_wait=True) == "beside:7"
            assert [*pushed] == [f"{name}:1" for name in names]
        assert read_process_state() == before

    asyncio.run(notebook())
    assert (connect.call_count, capsys.readouterr().out) == (1, "")


def test_a_push_in_a_process_of_its_own_returns_the_version_too(berlin, tmp_path, monkeypatch):
    (tmp_path / "private-1.0.dist-info").mkdir()
    monkeypatch.syspath_prepend(tmp_path)
    started = Mock(wraps=commands.run_process)
    monkeypatch.setattr(commands, "run_process", started)
    assert (Client(berlin.config).push(DOUBLE, "apart", no_wait=True), started.call_count) == ("apart:1", 1)


def test_an_interrupt_stops_the_conversion_and_removes_its_files(berlin, tmp_path):
    xgboost.train({"nthread": 1}, xgboost.DMatrix(np.eye(4), [1, 2, 3, 4]), 2).save_model(tmp_path / "model.json")
    (temporary := tmp_path / "tmp").mkdir()
    command = [sys.executable, "-c", INTERRUPTED, berlin.config, tmp_path / "model.json"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, env=os.environ | {"TMPDIR": str(temporary)}, **pipes) as notebook:

        def find_converter():
            children = psutil.Process(notebook.pid).children()
            return next(
                (child for child in children if "agent.features.tables.workers.push_check" in child.cmdline()), None
            )

        converter = wait_for(find_converter, 120, "the conversion has begun")
        converter.suspend()  # so that it cannot end by itself
        assert [*temporary.iterdir()]
        notebook.send_signal(signal.SIGINT)  # only to the kernel, which may be all that Jupyter reaches
        assert notebook.stdout.readline() == "stopped\n"
        assert (converter.is_running(), [*temporary.iterdir()]) == (False, [])
