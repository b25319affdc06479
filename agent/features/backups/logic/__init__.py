"""Decides when a backup is due and who holds it, and signs its description."""
