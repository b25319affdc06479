"""Trains a causal language model of transformers: Atoll's recipe ``causal-lm``.

This package travels with the job and imports nothing else of Atoll, so that a long job outlasts upgrades.
"""
