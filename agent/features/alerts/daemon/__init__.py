"""Collects what is wrong and has the messages about it delivered.

What to tell is decided in ``agent.features.alerts.logic``.
"""
