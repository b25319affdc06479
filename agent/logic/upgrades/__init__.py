"""Upgrades of the agent without I/O: a release's waves, and the switch between versions.

The site, the command line and the installer all build on these rules. Settings from the catalog roll out in the same
way.
"""
