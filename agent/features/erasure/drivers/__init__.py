"""The store of orders."""
