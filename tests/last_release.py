"""The release that tests of upgrades and of compatibility start from."""

LAST_RELEASE = "68b4605d"
"""The commit of 0.4.0."""
