"""The usage of applications: this site's ledgers, their copies at other sites, and the report for the fleet."""
