"""Seals and checks orders and receipts."""
