"""Changes of an upgrade that the page drafts."""

import pytest

from agent.features.web_ui.daemon.page.upgrade_drafts import changed
from agent.foundation.errors import UsageError
from agent.wire.catalog_documents import Release, Rollout

RELEASE = Release("release", "atoll", "0.2.0", (), ("berlin",), Rollout(attempt=1))


def test_a_site_is_added_once() -> None:
    more = changed(RELEASE, "add", "paris", 2)
    assert (more.sites, more.rollout) == (("berlin", "paris"), RELEASE.rollout)
    with pytest.raises(UsageError):
        changed(more, "add", "paris", 2)


def test_an_upgrade_pauses_resumes_and_goes_back() -> None:
    paused = changed(RELEASE, "pause", None, 2)
    assert paused.rollout.is_paused
    assert changed(paused, "resume", None, 2) == RELEASE
    again = changed(paused, "again", None, 2).rollout
    assert (again.attempt, again.is_paused) == (2, False)
    back = changed(RELEASE, "back", None, 2)
    assert (back.is_withdrawn, back.rollout.waves) == (True, (100.0,))
    for release, change in ((paused, "pause"), (RELEASE, "resume"), (back, "back"), (RELEASE, "x")):
        with pytest.raises(UsageError):
            changed(release, change, None, 2)
