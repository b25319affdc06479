"""What all parts of the gateway share: state, metrics, and links to the control process, workers and other sites.

Nothing here knows which protocol an application speaks.
"""
