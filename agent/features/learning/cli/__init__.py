"""Commands for data sets that collect, and for the models that learn from them."""
