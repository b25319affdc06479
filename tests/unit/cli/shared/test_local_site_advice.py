"""``agent.cli.shared.local_site_advice``: a site that a command does not use is not passed over in silence."""

import argparse

import pytest

from agent.cli.shared import config_lookup, context_choice
from agent.cli.shared.local_site_advice import warn_of_separate_site
from agent.cli.shared.local_site_folder import joined_site, own_local_site
from agent.foundation.errors import ConfigError, Unreachable

ASKED = argparse.Namespace(config=None, socket=None)


@pytest.fixture(autouse=True)
def own_machine(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setenv("ATOLL_CONTEXTS", str(tmp_path))
    for module in (config_lookup, context_choice):
        monkeypatch.setattr(module, "DEFAULT_CONFIG", tmp_path / "atoll.toml")
        monkeypatch.setattr(module, "DEFAULT_SOCKET", tmp_path / "agent.sock")


def made(folder, *, has_config=False):
    (folder.state / "identity").mkdir(parents=True)
    (folder.state / "identity/chain.pem").touch()
    if has_config:
        folder.config.write_text(f'[site]\nruntime_dir = "{folder.path.parent}"\n')
    return folder


@pytest.mark.parametrize("had_power_cut", [False, True])
def test_a_stopped_site_is_named_with_the_command_that_starts_it(had_power_cut):
    made(joined_site("north", b"1234"), has_config=had_power_cut).running_lock.touch()
    for look, kind in ((config_lookup.admin_client, Unreachable), (config_lookup.settings, ConfigError)):
        with pytest.raises(kind, match="the site north is not running") as caught:
            look(ASKED)
        assert "`atoll serve --join north`" in caught.value.mend


def test_several_running_sites_are_listed():
    folders = [made(joined_site(name, b"1234"), has_config=True) for name in ("north", "south")]
    with pytest.raises(Unreachable, match="several sites") as caught:
        config_lookup.admin_client(ASKED)
    assert all(f"--config {folder.config}" in caught.value.mend for folder in folders)


def test_a_separate_site_beside_a_joined_one_is_pointed_out(capsys):
    warn_of_separate_site()
    assert not capsys.readouterr().err
    north, local = made(joined_site("north", b"1234"), has_config=True), made(own_local_site(), has_config=True)
    warn_of_separate_site()
    assert "will not be served by north" in capsys.readouterr().err
    config_lookup.admin_client(ASKED)
    assert f"for north, add --config {north.config}" in capsys.readouterr().err
    local.cluster_settings.touch()
    warn_of_separate_site()
    assert not capsys.readouterr().err
