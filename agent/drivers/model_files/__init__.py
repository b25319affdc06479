"""Recognises the files of models, and reads their headers.

Nothing here loads a model or needs numpy, so every process may use it.
"""
