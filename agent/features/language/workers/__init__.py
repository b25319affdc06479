"""The worker of one language model, and its choice between GPU and CPU.

Text generation and encoders each have a folder below.
"""
