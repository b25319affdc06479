"""The control process: builds a site from its configuration, runs it and stops it.

Each folder's ``feature.py`` returns its routes, questions, tasks and metrics. ``run`` wires these, and those of the
optional features in ``agent.features``.
"""
