"""Placement by demand: which models a site takes and gives up. ``machine`` is the place to begin."""
