"""Private training: privacy budgets, differential privacy, secure aggregation and the statistics of datasets."""
