"""The cryptography and arithmetic of secure sums; who sends what and when is decided elsewhere.

Sites hide their numbers behind masks that cancel in the sum, and share the masks' seeds, so that the sum can be opened
without those that drop out. This varies Bonawitz et al. 2017; ``docs/train/private-training.md`` has the threat model.
A site is known here by its *place* in the cohort, from 0. Nothing here needs numpy, and all randomness comes from one
secret that the caller draws for each sum.
"""
