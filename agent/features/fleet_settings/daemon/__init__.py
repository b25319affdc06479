"""Tries the settings from the catalog at this site, and reports their rollout."""
