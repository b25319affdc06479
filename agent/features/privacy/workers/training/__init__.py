"""The trainer's part in differential privacy: DP-SGD, shards of a table, and the models that may have either."""
