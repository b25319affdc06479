"""Converts language models and their tokenizers into the files that sites run.

It runs where a model is pushed, not where it is served.
"""
