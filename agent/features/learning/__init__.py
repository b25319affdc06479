"""The learning loop: keeps a model's inputs as samples, has them labelled, and compares new versions on them."""
