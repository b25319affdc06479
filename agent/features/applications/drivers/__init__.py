"""Stores usage."""
