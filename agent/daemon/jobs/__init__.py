"""The operator's routes for training jobs: state, metrics, results, committees and the approval of code.

A job's decisions are made in ``agent.logic.federation``.
"""
