"""For which machines wheels are fetched."""

import platform
import sys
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


def test_a_notebook_at_a_site_fetches_wheels_for_that_sites_python():
    def find_target(**status):
        return wheel_targets.sites(SimpleNamespace(is_login=False, get=lambda _: status))

    assert find_target() == find_target(python="{}.{}".format(*sys.version_info)) == wheel_targets.this_machine()
    assert Tag("cp310", "cp310", f"manylinux_2_28_{platform.machine()}") in find_target(python="3.10").tags
