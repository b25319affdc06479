"""A script that runs on a release's code, in the virtual world of that release's own tests.

It reads a ``Push`` that introduces the world's first site, and prints two more, all in hexadecimal. The first has that
site's record after one site has stored it, restarted and passed it to another. The second has the record that the
first site makes once it runs this release.
"""

import sys

from tests.unit.site.sites_of_one_cluster import CallReceived, Introduction, World, remembered


def main():
    wire = sys.modules[Introduction.__module__]  # its name differs between releases
    world = World()
    first = world.add()
    world.down.add(first.site.me)
    relay = world.add()
    world.feed(relay, CallReceived(0, first.site.me, wire.CALLS.unpack(bytes.fromhex(input()))))
    relay = world.add(stored=remembered(relay), again=relay)
    last = world.add()
    world.meet(last, relay)
    world.run(2.0)
    (passed_on,) = [peer for peer in remembered(last).peers if peer.passport == first.passport]
    downgraded = world.add(again=first)
    for introduction in (passed_on, Introduction(first.passport, downgraded.site.swim.signed)):
        sys.stdout.write(wire.CALLS.pack(wire.Push((introduction,), ())).hex() + "\n")


if __name__ == "__main__":
    main()
