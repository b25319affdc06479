import os
from pathlib import Path

import pytest

from agent.drivers.training.holdout_files import Holdout


def test_the_operator_says_which_models_the_data_may_judge(tmp_path: Path) -> None:
    assert Holdout(tmp_path, ("*",)).may_judge("digits")
    assert not Holdout(tmp_path, ()).may_judge("digits")
    assert not Holdout(tmp_path, ("scan-*",)).may_judge("digits")


@pytest.mark.parametrize("prefix", ["t10k", "test"])
def test_images_and_labels_are_opened_for_reading_only(tmp_path: Path, prefix: str) -> None:
    for kind in ("images-idx3", "labels-idx1"):
        (tmp_path / f"{prefix}-{kind}-ubyte").write_text(kind)
    for descriptor, kind in zip(Holdout(tmp_path, ("*",)).opened(), ("images-idx3", "labels-idx1"), strict=True):
        assert os.read(descriptor, 99).decode() == kind
        with pytest.raises(OSError, match="Bad file"):
            os.write(descriptor, b"x")
        os.close(descriptor)


def test_a_folder_without_a_whole_pair_is_none_and_leaves_nothing_open(tmp_path: Path) -> None:
    with pytest.raises(OSError, match="t10k-images"):
        Holdout(tmp_path, ("*",)).opened()
    (tmp_path / "t10k-images-idx3-ubyte").write_text("x")
    before = len(os.listdir("/proc/self/fd"))  # noqa: PTH208 - its length counts
    with pytest.raises(OSError, match="t10k-labels"):
        Holdout(tmp_path, ("*",)).opened()
    assert len(os.listdir("/proc/self/fd")) == before  # noqa: PTH208


def test_a_link_is_not_followed(tmp_path: Path) -> None:
    (tmp_path / "secret").write_text("x")
    (tmp_path / "t10k-images-idx3-ubyte").symlink_to(tmp_path / "secret")
    with pytest.raises(OSError, match="symbolic"):
        Holdout(tmp_path, ("*",)).opened()


def test_the_default_does_not_let_a_rollout_choose_columns(tmp_path: Path) -> None:
    def may_ask(model: str, code: str, *, is_approved: bool = False) -> bool:
        return Holdout(tmp_path, (model,), code=code).may_ask("risk", is_approved=is_approved)

    assert may_ask("risk", "none")
    assert may_ask("*", "signers")
    assert may_ask("*", "approved", is_approved=True)
    assert not any([may_ask("*", "none"), may_ask("*", "approved"), may_ask("other", "signers")])
