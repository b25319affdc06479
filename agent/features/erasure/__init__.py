"""Erases a person at all sites with one signed order, and proves it with a receipt."""
