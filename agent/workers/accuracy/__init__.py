"""Measures a model's accuracy on a site's held-out rows, for a rollout. Its process asks the model's worker as a gateway would."""
