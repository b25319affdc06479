"""A coordinator volunteers an application's figures only within its residency."""

from unittest.mock import Mock

from agent.features.applications.daemon.limits.directory import Directory


def test_a_site_abroad_is_not_told_that_a_quota_has_ended():
    places = {b"basel": Mock(claims=Mock(jurisdiction="CH")), b"bonn": Mock(claims=Mock(jurisdiction="DE"))}
    directory = Directory(Mock(identities=Mock(get=places.get, groups=())), Mock())
    directory.entries = {"bank": Mock(residency=("CH",)), "shop": Mock(residency=())}
    assert directory.keep_allowed(b"basel", {"bank", "shop"}) == {"bank", "shop"}
    assert directory.keep_allowed(b"bonn", {"bank", "shop", "gone"}) == {"shop"}
