"""Finds what a wrong command line has meant. It is imported only after a mistake."""
