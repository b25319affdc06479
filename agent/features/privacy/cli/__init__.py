"""Commands and output about privacy budgets and the statistics of datasets."""
