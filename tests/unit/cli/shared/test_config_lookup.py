"""``agent.cli.shared.config_lookup``: which agent is meant."""

import argparse
from pathlib import Path

import pytest

from agent.cli.command_for_client import reply_to
from agent.cli.shared import config_lookup
from agent.cli.shared.argument_types import DEFAULT_CONFIG
from agent.cli.shared.catalog_document_submission import admin_key_path
from agent.client import Client
from agent.config import read
from agent.config.settings import SiteSettings
from agent.foundation.errors import ConfigError, Unreachable


def asked(config: Path | None = None, socket: Path | None = None) -> argparse.Namespace:
    return argparse.Namespace(config=config, socket=socket)


def test_the_defaults_are_those_of_the_settings() -> None:
    assert SiteSettings().admin_socket == config_lookup.DEFAULT_SOCKET
    assert DEFAULT_CONFIG == read.DEFAULT_PATH


def test_a_socket_given_is_used_whatever_the_settings_say(tmp_path: Path) -> None:
    client = config_lookup.admin_client(asked(tmp_path / "none.toml", tmp_path / "a.sock"))
    assert client._path == tmp_path / "a.sock"


def test_settings_given_say_where_the_socket_is(tmp_path: Path) -> None:
    config = tmp_path / "atoll.toml"
    config.write_text(f'[site]\nruntime_dir = "{tmp_path}"\n')
    assert config_lookup.admin_client(asked(config))._path == tmp_path / "agent.sock"


def test_settings_given_must_be_there_and_right(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="there is no configuration"):
        config_lookup.admin_client(asked(tmp_path / "none.toml"))
    config = tmp_path / "atoll.toml"
    config.write_text("[sight]\n")
    with pytest.raises(ConfigError, match="sight"):
        config_lookup.admin_client(asked(config))


def test_without_settings_the_packaged_socket_is_tried(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    socket = tmp_path / "agent.sock"
    monkeypatch.setattr(config_lookup, "DEFAULT_CONFIG", tmp_path / "none.toml")
    monkeypatch.setattr(config_lookup, "DEFAULT_SOCKET", socket)
    with pytest.raises(Unreachable, match="not a site yet"):
        config_lookup.admin_client(asked())
    socket.touch()
    assert config_lookup.admin_client(asked())._path == socket


@pytest.mark.parametrize("mistake", ["nmae = 1", "[sources.door", "[listen]\nhttp_port = -1"])
def test_the_python_client_finds_a_running_site_whose_settings_have_an_error(tmp_path, monkeypatch, mistake):
    (config := tmp_path / "atoll.toml").write_text(f'[site]\r\nstate_dir = "{tmp_path}"\r\n{mistake}\n')
    site = Client(config)._site
    with pytest.raises(ConfigError):  # it does not run, perhaps because of the error
        config_lookup.admin_client(site)
    (socket := tmp_path / "run/agent.sock").parent.mkdir()
    socket.touch()
    assert config_lookup.admin_client(site)._path == socket
    assert admin_key_path(argparse.Namespace(**vars(site), admin_key=None)) == tmp_path / "identity/admin.key"
    monkeypatch.setattr(config_lookup.AdminClient, "get", lambda client, *_, **__: {"socket": str(client._path)})
    reply = reply_to({"words": ["job", "list"], "options": {"config": config}, "key": None})
    assert reply["result"] == {"socket": str(socket)}


def test_a_misspelt_folder_does_not_lead_to_the_installed_site(tmp_path):
    (config := tmp_path / "atoll.toml").write_text(f'[site]\nstat_dir = "{tmp_path}"\n')
    assert read.load_folders(config) is None
