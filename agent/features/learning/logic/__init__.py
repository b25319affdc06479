"""Pure parts of the learning loop: which inputs to keep, their labels, the comparison of versions, and drift."""
