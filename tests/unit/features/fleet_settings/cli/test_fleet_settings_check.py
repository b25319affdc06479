"""``atoll settings check`` and ``show`` need no agent."""

import json
from pathlib import Path

import pytest

from agent.cli.main import main
from agent.config.stored_documents import FILE_NAME
from agent.logic.upgrades.settings_state import SettingsState
from agent.wire.messagepack_codec import pack
from tests.settings_documents import document, settings

FLEET = '[settings.shops]\nserving.slots = 2\ndatasets.sales.path = "/srv/data/sales.csv"\n'


@pytest.fixture
def site(tmp_path: Path) -> Path:
    (tmp_path / "identity").mkdir()
    kept = document(settings('serving.code.allowed = "signers"'))
    (tmp_path / "identity" / FILE_NAME).write_bytes(pack(SettingsState((kept,))))
    path = tmp_path / "atoll.toml"
    path.write_text(f'[site]\nstate_dir = "{tmp_path}"\nruntime_dir = "/run/none"\n')
    return path


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_check_says_what_documents_need(tmp_path: Path, capsys, encoding: str) -> None:
    (file := tmp_path / "fleet.toml").write_text(FLEET, encoding)
    assert main(["settings", "check", str(file), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["documents"] == [
        {
            "name": "shops",
            "needs_delegation": ["datasets.sales"],
            "paths": ["/srv/data/sales.csv"],
            "needs_restart": ["serving.slots"],
        }
    ]


@pytest.mark.parametrize("text", [FLEET.replace("slots", "slot"), "[serving]\nslot = 2"])
def test_check_names_the_line_of_a_mistake(tmp_path: Path, capsys, text: str) -> None:
    (file := tmp_path / "any.toml").write_text(text)
    assert main(["settings", "check", str(file)]) == 1
    told = capsys.readouterr().err
    assert "line 2" in told
    assert "did you mean 'slots'" in told


def test_check_says_which_documents_a_file_would_drop(site: Path, capsys) -> None:
    assert main(["settings", "check", "--config", str(site)]) == 0
    assert "no longer take settings.shops" in capsys.readouterr().out


def test_show_has_the_stored_documents_while_no_agent_runs(site: Path, capsys) -> None:
    site.write_text(f'{site.read_text()}[fleet]\ndelegate = ["serving.code"]')
    assert main(["settings", "show", "--changed", "--config", str(site)]) == 0
    rows = [line.split() for line in capsys.readouterr().out.splitlines()]
    assert ["serving.code.allowed", "settings.shops", '"signers"'] in rows
    assert "default" not in str(rows)
