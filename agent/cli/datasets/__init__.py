"""The commands for shared datasets."""
