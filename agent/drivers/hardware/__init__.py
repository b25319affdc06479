"""Detects this machine's hardware and reads its GPUs.

What follows from the facts is decided in ``agent.logic.hardware``.
"""
