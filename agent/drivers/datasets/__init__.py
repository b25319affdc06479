"""Finds a data set's files and recognises its format and layout.

Nothing here needs numpy, so every process may use it; the rows are read in ``agent.workers.data``.
"""
