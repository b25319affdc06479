"""The recipe ``trees``: gradient-boosted trees on the tables of many sites."""
