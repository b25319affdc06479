"""Runs transformers' own pipelines with PyTorch, for the models that cannot be converted."""
