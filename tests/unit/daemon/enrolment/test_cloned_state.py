"""An accepted copy takes its new identity, wherever the power fails."""

from contextlib import suppress
from pathlib import Path

import pytest

from agent.config.read import parse
from agent.config.stored_documents import FILE_NAME
from agent.daemon.enrolment import cloned_state

OLD = ("atoll.db", "atoll.db-wal", "machine", "identity/chain.pem", "identity/site.key", "identity/admin.key")
NEW = ("atoll.db", "identity/chain.pem", "identity/site.key")


@pytest.mark.parametrize("moves", range(1, 9))
def test_the_swap_goes_on_after_a_crash(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, moves: int) -> None:
    settings = parse(f'[site]\nstate_dir = "{tmp_path}"\n', "the test")
    for folder, names, text in ((tmp_path, OLD, "old"), (settings.enrolling_dir, NEW, "new")):
        (folder / "identity").mkdir(parents=True)
        for name in names:
            (folder / name).write_text(text)
    (settings.identity_dir / FILE_NAME).write_text("kept")
    left = iter(range(moves - 1))
    with monkeypatch.context() as patch, suppress(StopIteration):
        patch.setattr(cloned_state, "synced", lambda _: next(left))
        cloned_state.take_new_identity(settings)
    cloned_state.take_new_identity(settings)
    assert (settings.identity_dir / FILE_NAME).read_text() == "kept"
    (settings.identity_dir / FILE_NAME).unlink()
    files = {str(path.relative_to(tmp_path)): path.read_text() for path in tmp_path.rglob("*") if path.is_file()}
    assert {name: text for name, text in files.items() if "replaced" not in name} == dict.fromkeys(NEW, "new")
    kept = {name.partition("/")[2] for name in files if "replaced" in name}
    assert kept == set(OLD) - {"identity/site.key"}
