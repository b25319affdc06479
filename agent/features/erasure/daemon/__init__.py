"""Erasures for the whole fleet, their receipts, and the repetition of erasures on restored samples."""
