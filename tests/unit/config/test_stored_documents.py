"""Going back without a running agent: each ``StoredDocuments`` is one start."""

import os
from pathlib import Path

import pytest

from agent.config import stored_documents
from agent.config.layers import OwnFile, parse_own
from agent.config.stored_documents import FILE_NAME, StoredDocuments, read_state
from agent.drivers.system import keystore
from agent.foundation.errors import ConfigError
from agent.logic.catalog.settings_documents import attempt_id
from agent.logic.upgrades.settings_state import Outcome, PendingChange, SettingsState
from agent.wire.membership_records import FailedCheck, Stage
from agent.wire.messagepack_codec import pack
from tests.settings_documents import document, settings

OLD, NEW = settings("serving.slots = 2"), settings("serving.slots = 3")
KEPT = SettingsState((document(OLD),))
TRIED = SettingsState(
    KEPT.kept,
    PendingChange("shops", attempt_id(NEW), document(NEW)),
    (Outcome("shops", attempt_id(NEW), Stage.TRYING),),
)


@pytest.fixture
def own(tmp_path: Path) -> OwnFile:
    (tmp_path / "identity").mkdir()
    return parse_own(f'[site]\nstate_dir = "{tmp_path}"\nruntime_dir = "/run/none"')


@pytest.fixture
def ending(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each run has ended before the next, and its lock with it."""
    monkeypatch.setattr(stored_documents, "_lock", lambda _: True)


def store(own: OwnFile, state: SettingsState) -> None:
    (own.settings.identity_dir / FILE_NAME).write_bytes(pack(state))


def slots(run: StoredDocuments) -> int:
    return run.layers.settings.serving.slots


@pytest.mark.usefixtures("ending")
def test_a_change_that_keeps_crashing_the_agent_is_taken_back(own: OwnFile) -> None:
    store(own, TRIED)
    assert [slots(StoredDocuments(own)) for _ in range(5)] == [3, 3, 3, 2, 2]
    (outcome,) = read_state(own.settings).outcomes
    assert (outcome.stage, outcome.gate) == (Stage.FAILED, FailedCheck.CRASH)


@pytest.mark.usefixtures("ending")
def test_a_change_with_which_the_start_fails_is_taken_back_at_once(own: OwnFile) -> None:
    store(own, TRIED)
    assert StoredDocuments(own).failed(ConfigError("port 1 is in use"))
    again = StoredDocuments(own)
    assert slots(again) == 2
    assert "port 1 is in use" in again.state.outcomes[0].reason
    assert not again.failed(ConfigError("something else"))


@pytest.mark.usefixtures("ending")
def test_every_fourth_failing_start_is_without_the_documents_and_loses_none(own: OwnFile) -> None:
    store(own, KEPT)
    seen = []
    for _ in range(8):
        run = StoredDocuments(own)
        seen.append(slots(run))
    assert seen == [2, 2, 2, 0] * 2
    assert run.state.aside == read_state(own.settings).kept == KEPT.kept


def test_a_second_agent_does_not_spoil_the_trial_of_the_first(own: OwnFile) -> None:
    store(own, TRIED)
    StoredDocuments(own)
    before = read_state(own.settings)
    assert not StoredDocuments(own).failed(ConfigError("the port is in use"))
    assert read_state(own.settings) == before


def test_without_a_writable_disk_the_agent_starts_without_the_change(own, monkeypatch) -> None:
    def full(*_: object) -> None:
        raise OSError(28, os.strerror(28))

    store(own, TRIED)
    monkeypatch.setattr(keystore, "keep_beside_keys", full)
    assert slots(StoredDocuments(own)) == 2


@pytest.mark.parametrize(
    "data", [b"", b"\xc1", pack(TRIED)[:-9], pack(TRIED).replace(b"settings", b"mettings")], ids=range(4)
)
def test_a_damaged_file_does_not_keep_the_agent_from_starting(own: OwnFile, data: bytes) -> None:
    (own.settings.identity_dir / FILE_NAME).write_bytes(data)
    run = StoredDocuments(own)
    assert slots(run) == 0
    assert "cannot be read" in run.trouble
