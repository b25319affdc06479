"""The recipe ``trees`` in a trainer: its columns, its answers to requests, and its export.

``agent.workers.trees`` has the arithmetic.
"""
