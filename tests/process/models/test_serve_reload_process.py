"""A site of ``atoll serve`` and the user's ``settings.toml``."""

import json
import socket
import tomllib

import pytest
from daemon_cluster import wait_for
from local_sites import DOUBLE, new_user

pytestmark = [pytest.mark.process, pytest.mark.timeout(300)]


@pytest.fixture
def user():
    with new_user() as made:
        yield made


def test_a_reload_applies_what_was_added_and_removed_and_keeps_the_addresses(user):
    serving = user.serve(DOUBLE)
    own, running = user.folder / "settings.toml", user.folder / "running.toml"
    before, listen = own.read_text(), tomllib.loads(running.read_text())["listen"]
    assert user.atoll("reload").stdout == "nothing has changed\n"

    user.add_settings("http_port = 9\n[upgrades]\nneeds_consent = false")
    told = user.atoll("reload")
    assert told.stdout == "applied: upgrades.needs_consent\n"
    assert "only the next `atoll serve` uses listen.http_port" in told.stderr

    user.add_settings("nonsense = 1")
    told = user.atoll("reload")
    assert (told.returncode, str(own) in told.stderr) == (1, True)

    own.write_text(before)
    assert user.atoll("reload").stdout == "applied: upgrades.needs_consent\n"
    assert tomllib.loads(running.read_text())["listen"] == listen

    assert serving.ask() == "[[2.0,4.0]]"
    (model,) = wait_for(lambda: json.loads(user.atoll("status", "--json").stdout)["requests"]["models"], 40)
    assert (model["name"], model["failed"], model["p50_ms"] > 0) == ("double", 0, True)
    assert "admin key" not in user.atoll("doctor", "--problems").stdout


def test_the_reason_of_a_failed_start_is_one_error(user):
    with socket.create_server((user.host, 0)) as taken:
        port = taken.getsockname()[1]
        user.add_settings(f'mesh_host = "{user.host}"\ndata_port = {port}')
        told = user.atoll("serve", DOUBLE).stderr
    assert told.startswith("atoll: the local site does not start: ")
    assert (told.count("atoll: "), told.count("try: "), str(port) in told) == (1, 1, True)
    assert "settings.toml" in told
