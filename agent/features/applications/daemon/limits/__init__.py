"""The limits of applications: carries reports and grants between sites, and runs this site's coordinator."""
