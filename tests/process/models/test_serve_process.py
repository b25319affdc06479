"""``atoll serve`` and the client's ``serve``, as a user runs them."""

import json
import re
import shutil
import signal
import socket
import subprocess
import sys
from datetime import timedelta
from itertools import takewhile
from pathlib import Path

import pytest
from daemon_cluster import ROOT, Daemon, join, running, wait_for
from local_sites import ATOLL, DOUBLE, living, new_user
from serving_site import times_model

from agent.cli.serve.site_settings import ADMIN_SOCKET, read_config
from agent.cli.shared.client import AdminClient
from agent.cli.shared.local_site_folder import LocalSiteFolder
from agent.drivers.system import keystore
from agent.drivers.system.clock import wall
from tests.tidy.examples import examples

pytestmark = [pytest.mark.process, pytest.mark.timeout(400)]

PASSPHRASE = "correct horse battery staple"
SERVES = "import sys; from agent.client import serve; serve(sys.argv[1])"
NOTEBOOK = """
import sys
import pandas as pd
from sklearn.linear_model import LinearRegression
from agent.client import serve

rows = pd.DataFrame({"size": [1.0, 2.0, 3.0]})
with serve(sys.argv[1]) as site:
    assert site.ask("double", [[1, 2]]) == [[2, 4]]
assert not site._served.config.exists()
for factor in (2, 3):  # the same cell twice
    site = serve(LinearRegression().fit(rows, factor * rows["size"]), rows=rows)
    assert round(site.ask(site.model, {"size": 10})["value"]) == 10 * factor
print(site.model, site.ui(), flush=True)
sys.stdin.read()
"""


@pytest.fixture
def user():
    with new_user() as made:
        yield made


def test_the_manual_has_a_command_whose_request_is_answered():
    text = "\n".join(example.text for example in examples() if example.page == "docs/start/index.md")
    (words,) = re.findall(r"(?m)^atoll (serve examples/\S+)", text)
    with new_user(has_own_address=False) as user:
        (user.home / "examples").symlink_to(ROOT / "examples")
        process = user.start(*ATOLL, *words.split())
        printed = "".join(takewhile(lambda line: "Ctrl-C" not in line, process.stdout))
        (request,) = re.findall(r"curl .*", printed)
        assert user.shell(f"{request} --noproxy '*'") == "[[2.0,4.0]]"
        (link,) = re.findall(r"web UI +(\S+)", printed)
        assert "<title>" in user.shell(f"curl --fail --noproxy '*' '{link}'")
        (status,) = re.findall(r"`atoll (status.*?)`", printed)
        assert "double:1 ready" in user.atoll(*status.split()).stdout

        site = user.site_processes()
        sockets = [connection for member in site for connection in member.net_connections()]
        assert {connection.laddr.ip.removeprefix("::ffff:") for connection in sockets} == {"127.0.0.1"}
        process.send_signal(signal.SIGINT)
        assert process.wait(60) == 0
        assert len(site) >= 4
        wait_for(lambda: not living(site), 5, "the site's processes have ended")
        assert "`atoll serve MODEL` starts the local site" in user.atoll("status").stderr


def test_a_second_start_pushes_only_what_has_changed(user):
    file = user.home / "my model.onnx"
    told = []
    for factor in (2, 2, 3, 2):
        shutil.copy(times_model(user.home, factor), file)
        serving = user.serve(file)
        assert json.loads(serving.ask()) == [factor, 2 * factor]
        assert ("published" in serving.errors) != serving.told["is_reused"]
        told.append((serving.told["name"], serving.told["version"], serving.told["is_reused"]))
        assert serving.stop() == 0
    assert told == [("my-model", *rest) for rest in (("1", False), ("1", True), ("2", False), ("1", True))]

    shutil.rmtree(user.folder / "state/blobs")
    serving = user.serve(file)
    assert (serving.told["is_reused"], serving.ask()) == (False, "[2.0,4.0]")


def test_two_commands_share_the_site_and_earlier_models_are_not_loaded(user):
    user.serve(DOUBLE, "--name", "earlier").stop()
    first = user.serve(DOUBLE)
    second = user.serve(times_model(user.home, 3))
    assert first.told["url"] == second.told["url"]
    assert user.served_models() == {"double:1", "times3:1"}
    assert "another command or notebook" in user.atoll("serve", times_model(user.home, 3), "--name", "double").stderr
    assert first.ask() == "[[2.0,4.0]]"
    assert "runs already" in user.atoll("serve", DOUBLE, "--port", "9").stderr

    assert first.stop() == 0
    assert second.ask() == "[3.0,6.0]"
    wait_for(lambda: user.served_models() == {"times3:1"})

    site = user.site_processes()
    second.stop(signal.SIGKILL)
    wait_for(lambda: not living(site), 30, "the site ends without its last user")


def test_a_pushed_model_outlasts_commands_that_want_its_name(user):
    serving = user.serve(DOUBLE)
    pushed = user.atoll(
        "model", "push", times_model(user.home, 3), "--name", "kept", "--config", serving.told["config"]
    )
    assert pushed.returncode == 0
    assert "has a pushed model" in user.atoll("serve", DOUBLE, "--name", "kept").stderr
    assert "runs already" in user.atoll("serve", DOUBLE, "--name", "kept", "--port", "9").stderr
    serving.stop()
    user.serve(DOUBLE)
    wait_for(lambda: user.served_models() == {"double:1", "kept:1"})


@pytest.mark.parametrize("command", [(*ATOLL, "serve"), (sys.executable, "-c", SERVES)], ids=["command", "notebook"])
def test_a_start_works_after_one_that_was_killed_during_its_push(user, command):
    other = user.serve(DOUBLE)
    (file := user.home / "slow.py").write_text("import time\ntime.sleep(5)\ndef answer(text: str):\n    return 1\n")
    killed = user.start(*command, file)
    site = AdminClient(Path(read_config(LocalSiteFolder(user.folder))["site"]["runtime_dir"], ADMIN_SOCKET))
    wait_for(lambda: site.get("/1/documents", kind="deployment", name="slow")["documents"], 120, "it is deployed")
    killed.kill()
    killed.wait()
    assert not (user.folder / "models/slow.json").exists(), "it was killed too late"

    file.write_text("def answer(text: str):\n    return 2\n")
    again = user.serve(file)
    assert again.ask() == "2"
    again.stop()
    wait_for(lambda: user.served_models() == {"double:1"})
    other.stop()


def test_it_copes_with_taken_ports_a_long_home_and_an_expired_certificate():
    with new_user("long " * 30 + "home") as user, socket.create_server((user.host, 8000)):
        place = {"name": "local", "region": "local", "tier": "edge", "jurisdiction": "local", "roles": ()}
        long_ago = wall() - timedelta(days=400)
        keystore.found_cluster(user.folder / "state/identity", **place, passphrase=None, now=long_ago)
        assert "choose another --port" in user.atoll("serve", DOUBLE, "--port", "8000").stderr

        serving = user.serve(DOUBLE)
        assert serving.told["url"] == f"http://{user.host}:8010"
        assert serving.ask() == "[[2.0,4.0]]"
        assert keystore.load(user.folder / "state/identity").identity.not_after > wall()
        (sockets,) = re.findall('runtime_dir = "(.*)"', Path(serving.told["config"]).read_text())

        assert user.atoll("stop", "--config", serving.told["config"]).returncode == 0
        assert serving.process.wait(60) == 0
        assert not Path(sockets).exists()


def test_it_says_what_to_do_after_the_clock_was_set_back(user):
    (library,) = Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1")
    ahead = ("env", f"LD_PRELOAD={library}", "FAKETIME=+2h")
    process = user.start(*ahead, *ATOLL, "serve", DOUBLE)
    assert any("Ctrl-C" in line for line in process.stdout)
    process.send_signal(signal.SIGINT)
    assert process.wait(60) == 0
    assert f"delete {user.folder}" in user.atoll("serve", times_model(user.home, 3)).stderr


def test_a_failed_push_or_agent_ends_the_command_and_leaves_no_process(user):
    (user.home / "broken.onnx").write_bytes(b"no model")
    done = user.atoll("serve", "broken.onnx")
    assert (done.returncode, done.stdout) == (1, "")
    assert "ONNX" in done.stderr
    assert not living(user.site_processes())

    serving = user.serve(DOUBLE)
    site = user.site_processes()
    site[0].children()[0].kill()
    assert serving.process.wait(60) == 1
    wait_for(lambda: not living(site), 5, "the site's processes have ended")


def test_a_notebook_serves_files_and_estimators_until_its_kernel_ends(user):
    kernel = user.start(sys.executable, "-c", NOTEBOOK, DOUBLE, stdin=subprocess.PIPE)
    assert any("#link=" in line for line in kernel.stdout)
    site = user.site_processes()
    assert user.served_models() == {"linearregression:2"}
    kernel.kill()
    wait_for(lambda: not living(site), 30, "the site ends with the kernel")


def test_the_local_site_becomes_the_first_of_a_cluster(user):
    user.add_settings("[serving.code]\nprocesses = 1")
    user.serve(DOUBLE, "--name", "earlier").stop()
    serving = user.serve(DOUBLE)
    config = ("--config", serving.told["config"])
    assert user.atoll("model", "push", times_model(user.home, 3), "--name", "pushed", *config).returncode == 0
    place = ("--region", "north", "--tier", "core", "--jurisdiction", "DE")
    assert "atoll site add" in user.atoll("token", "create", "--name", "paris", *place, *config).stderr
    stored = (user.folder / "state/identity/operator/passphrase").read_text()

    berlin = Daemon(user.home, "berlin", host=user.host)
    (user.home / "passphrase").write_text(PASSPHRASE)
    init = ("init", "--from", user.folder, "--name", "berlin", *place, "--config", berlin.config)
    assert "stop `atoll serve` first" in user.atoll(*init, "--passphrase-file", "passphrase").stderr
    serving.stop()
    assert "needs a passphrase" in user.atoll(*init).stderr
    done = user.atoll(*init, "--passphrase-file", "passphrase")
    assert done.returncode == 0, done
    assert "the models double, earlier" in done.stdout + done.stderr
    assert "processes" in berlin.config.read_text()
    assert not (user.folder / "state").exists()
    assert not [path for path in berlin.state_dir.rglob("*") if path.is_file() and stored.encode() in path.read_bytes()]

    paris = Daemon(user.home, "paris", f'[discovery]\nmdns = false\nseeds = ["{berlin.host}:7411"]')
    with running(berlin, paris):
        berlin.start().wait_ready()
        assert [berlin.get("/1/status")[key] for key in ("name", "region", "jurisdiction")] == ["berlin", "north", "DE"]
        berlin.cli("rollback", "deployment", "earlier")
        wait_for(lambda: berlin.model("earlier", "1")["state"] == "ready", 60, "it is served again", [berlin])
        join(berlin, paris, "FR")
        paris.start().wait_ready()
        wait_for(lambda: paris.model("double", "1").get("state") == "ready", 60, "paris serves it", [berlin, paris])
        wait_for(lambda: paris.cli("infer", "pushed", "x=[1]", ok=False).stdout == "[3.0]\n", 60, "berlin answers")

        (user.home / "stored").write_text(stored)
        group = ("trust", "group", "EU", "--config", berlin.config, "--passphrase-file")
        assert "does not open" in user.atoll(*group, "stored").stderr
        assert user.atoll(*group, "passphrase").returncode == 0

        again = user.serve(DOUBLE)
        assert not again.told["is_reused"]
        assert (
            json.loads(user.atoll("status", "--json", *config).stdout)["cluster"] != berlin.get("/1/status")["cluster"]
        )
