"""The stores that features keep in the state folder: how each is checked, backed up, restored, moved and erased."""
