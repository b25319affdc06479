"""The recipe ``trees`` in a trainer: its columns, its answers to requests, and its export.

``agent.features.trees.workers.boosting`` has the arithmetic.
"""
