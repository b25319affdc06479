"""For which machines wheels are fetched."""

from types import SimpleNamespace

import pytest
from packaging.tags import Tag

from agent.cli.bundles import wheel_targets


@pytest.mark.parametrize(("status", "wanted"), [({"python": "3.14"}, "cp314"), ({}, "cp311")])
def test_a_linux_laptop_with_another_python_fetches_wheels_for_the_site_of_its_login(monkeypatch, status, wanted):
    own = Tag("cp313", "cp313", "manylinux_2_28_x86_64")
    monkeypatch.setattr(wheel_targets, "wheel_tags", lambda: [own])
    assert wheel_targets.sites().tags == {own}
    over_login = wheel_targets.sites(SimpleNamespace(is_login=True, get=lambda _: status)).tags
    assert Tag(wanted, wanted, "manylinux_2_28_x86_64") in over_login
    assert own not in over_login
