"""Unpacks and imports the code and wheels that a job or model brings.

Their format is in ``agent.logic.bundles``.
"""
