"""A shop's consent outlasts the renaming of its hub."""

from agent.config.admitted_sites import admits


def test_a_renamed_site_keeps_the_consent_until_that_is_withdrawn_or_another_site_has_the_name(tmp_path):
    assert admits(tmp_path, ["hub"], "id", "hub", ["hub"])
    assert admits(tmp_path, ["hub"], "id", "central", ["central"])
    assert not admits(tmp_path, ["hub"], "other id", "central", ["central"])
    assert not admits(tmp_path, [], "id", "central", ["central"])
    assert not admits(tmp_path, ["hub"], "id", "central", ["central", "hub"])
