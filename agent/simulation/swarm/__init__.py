"""Many sites fetch a model from each other, with the real search for sources and the real schedule of each fetch."""
