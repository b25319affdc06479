"""The accounts of differential privacy: what a release costs, what a data set has spent, and noise for counts.

Only the standard library is used, because the control process keeps the accounts.
"""
