"""Decides when a site takes a change of its settings, and when it goes back."""
