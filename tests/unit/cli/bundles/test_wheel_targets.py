"""For which machines wheels are fetched."""

from packaging.tags import Tag

from agent.cli.bundles import wheel_targets


def test_a_linux_laptop_with_another_python_fetches_wheels_for_the_packaged_sites(monkeypatch):
    own = Tag("cp313", "cp313", "manylinux_2_28_x86_64")
    monkeypatch.setattr(wheel_targets, "wheel_tags", lambda: [own])
    assert wheel_targets.sites().tags == {own}
    over_login = wheel_targets.sites(is_login=True).tags
    assert Tag("cp311", "cp311", "manylinux_2_28_x86_64") in over_login
    assert own not in over_login
