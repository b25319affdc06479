"""A fleet of whole ``Site`` machines in virtual time, with links, routers, disks and a cost for CPU.

``phases`` says what happens to the fleet and what is measured. The other modules stand in for the drivers.
"""
