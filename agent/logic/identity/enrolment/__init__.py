"""Enrolment: machines that hold a shared key, or a copy of a site's disk, ask to become sites."""
