"""Measures a model's accuracy on a site's held-out rows, for a rollout.

The measuring process asks the model's worker as a gateway would.
"""
