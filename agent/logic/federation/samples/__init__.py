"""Which site trains on which samples of a shared dataset, so that each sample counts once in an epoch.

docs/design/splitting-data.md explains how the parts work together.
"""
