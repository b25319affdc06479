"""Federated jobs: the job file, and the machine that takes a job from its first claim to its result.

What is kept about a job lies in ``state``, the course of a round in ``rounds``.
"""
