"""Requests by the names of columns, and answers by the names of classes, for models that a job has trained.

The export stores the names in the model's file (``agent.workers.training.naming``). The gateway converts with them, so
the model's tensors and its worker stay as they are.
"""
