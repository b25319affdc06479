import pytest

from agent.cli.parser import parse
from agent.cli.shared import config_lookup, context_choice
from agent.cli.shared.local_site_folder import own_local_site
from agent.client import UsageError, serve
from agent.drivers.system import platforms


@pytest.fixture(autouse=True)
def own_state(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))


def test_other_systems_are_refused_before_anything_is_written(monkeypatch, tmp_path):
    monkeypatch.setattr(platforms, "IS_LINUX", False)
    with pytest.raises(UsageError, match="serving a model needs Linux"):
        serve("m.onnx")
    assert not [*tmp_path.iterdir()]


def test_the_command_takes_no_other_site(bare):
    assert "always uses your local site" in bare("serve", "m.onnx", "--config", "other.toml").err


def test_a_name_cannot_be_a_path():
    with pytest.raises(UsageError, match="not a model's name"):
        serve("m.onnx", "../m")


def test_commands_use_the_local_site_unless_they_make_a_site_or_there_is_another(monkeypatch, tmp_path):
    installed = tmp_path / "atoll.toml"
    monkeypatch.setattr(config_lookup, "DEFAULT_CONFIG", installed)
    monkeypatch.setattr(context_choice, "DEFAULT_SOCKET", tmp_path / "agent.sock")
    monkeypatch.setattr(context_choice, "DEFAULT_CONFIG", installed)
    monkeypatch.setenv("ATOLL_CONTEXTS", str(tmp_path))
    local = own_local_site().config
    assert config_lookup.config_path(parse(["status"])) == installed
    local.parent.mkdir(parents=True)
    local.touch()
    assert config_lookup.config_path(parse(["status"])) == local
    assert config_lookup.config_path(parse(["join", "TOKEN"])) == installed
    assert config_lookup.is_default_site(local)
    (tmp_path / "current").write_text("work")
    assert not config_lookup.is_default_site(local)
    (tmp_path / "current").unlink()
    installed.touch()
    assert config_lookup.config_path(parse(["status"])) == installed


@pytest.mark.parametrize(
    ("words", "told"),
    [
        ((), "required: FILE"),
        (("m.onnx", "--join", "paris"), "takes no model"),
        (("--join", "paris"), "atoll site add paris"),
        (("--join", "atoll1.abc"), "cut off"),
        (("m.onnx", "--host", "10.0.0.1:80"), "--host"),
    ],
)
def test_mistakes_are_found_before_anything_is_written(bare, tmp_path, words, told):
    assert told in bare("serve", *words).err
    assert not (tmp_path / "atoll").exists()
