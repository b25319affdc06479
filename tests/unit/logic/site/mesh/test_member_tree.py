from hashlib import sha256

from agent.foundation.ids import SiteId
from agent.logic.site.mesh.member_tree import Head, MemberTree, mask_of, pack_heads, parts_in, unpack_heads
from agent.wire.limits import MEMBERS_MAX
from agent.wire.mesh_calls import MEMBER_HEAD_BYTES, PARTS

SITES = [SiteId(sha256(b"%d" % number).digest()) for number in range(MEMBERS_MAX)]


def tree_of(sites: list[SiteId]) -> tuple[MemberTree, dict[SiteId, Head]]:
    heads = {site: Head(site[:8], 1, 1) for site in sites}
    tree = MemberTree(heads.get)
    tree.update(sites)
    return tree, heads


def test_each_kind_of_change_shows_in_its_part_only() -> None:
    one, _ = tree_of(SITES)
    other, heads = tree_of(SITES[::-1])
    assert one.root() == other.root()
    site = SITES[7]
    for change in ({"sequence": 2}, {"issued_at": 2}, {"is_condemned": True}):
        heads[site] = Head(site[:8], 1, 1)._replace(**change)
        other.update([site])
        assert one.root() != other.root()
        assert one.differing(other.digests()) == [site[0]]


def test_a_removed_member_leaves_no_trace() -> None:
    tree, heads = tree_of(SITES[:3])
    del heads[SITES[2]]
    tree.update([SITES[2]])
    assert tree.root() == tree_of(SITES[:2])[0].root()


def test_heads_and_masks_survive_packing_and_cut_ones_do_no_harm() -> None:
    head = Head(SITES[0][:8], 2**63 - 1, 2**32 - 1, is_condemned=True)
    packed = pack_heads([head])
    assert len(packed) == MEMBER_HEAD_BYTES
    assert unpack_heads(packed + packed[:5]) == {head.short_id: head}
    assert parts_in(mask_of([0, 9, PARTS - 1])) == [0, 9, PARTS - 1]
    assert len(tree_of([])[0].differing(b"cut")) == PARTS
