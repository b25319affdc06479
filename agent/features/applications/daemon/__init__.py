"""The control process's part of limits and usage."""
