"""The release that tests of upgrades and of compatibility start from."""

LAST_RELEASE = "fccbd13f8"
"""The commit of 0.5.0."""
