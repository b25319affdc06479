"""Gradient-boosted trees from summed histograms (Chen and Guestrin 2016): the arithmetic of the recipe ``trees``.

Theory of operation. A job's parameters hold the trees so far, and a tensor of zeros for sums. A site fills that tensor
from its rows (``histograms``) and changes nothing else. The aggregator turns the weighted mean of these tensors into
the next trees (``growth``). Nothing but the mean is needed, so secure sums, regions and a successor work as for any
other model.

Rounds are expensive, and a tree needs one sum for each of its levels. So as many trees as it has levels are open at
once, each one level ahead of the next, and one sum serves them all. Every round thus finishes a tree. Its upper splits
come from gradients that are a few trees old; its last splits and its leaves come from the newest ones.
"""
