"""Rolls out the settings resources of the catalog in waves, and shows where each setting comes from.

The resources and the rules of what a site takes are in the core: ``agent.wire`` and ``agent.config``.
"""
