"""Follows the machine's temperature and power while the site runs.

The rules for giving up work are in ``agent.logic.hardware``.
"""
