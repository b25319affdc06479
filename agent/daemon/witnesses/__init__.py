"""Keeps the sealed notes of other sites, and shows the operator where this site's own note is."""
