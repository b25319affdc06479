"""Renames and moves sites: the plan for the admin, the site's own checks, and what it deletes at a border."""
