"""The list of what holds users' data is complete, and descendants are found in any order."""

from itertools import permutations

from perdure.admin.api.erasure.inventory import OUTSIDE_TABLES, TABLES, list_gaps
from perdure.admin.api.erasure.lineage import Lineage
from perdure.admin.api.erasure.pages import ErasureLink
from perdure.admin.api.erasure.searches import mentions
from perdure.engine.tables.table_rows import TableId
from perdure.node.upkeep.scrubber import SCRUB_TARGETS


def test_every_table_and_file_is_listed() -> None:
    assert TABLES.keys() == {*TableId}
    assert OUTSIDE_TABLES.keys() >= {*SCRUB_TARGETS}


def test_gap_that_several_tables_share_is_listed_once() -> None:
    assert sum(gap.startswith("state and promises") for gap in list_gaps()) == 1


def test_descendants_are_found_in_any_order() -> None:
    links = [
        ErasureLink("child", ("root",), is_awaited=True),
        ErasureLink("grandchild", ("child",)),
        ErasureLink("spared", ("child",), is_spared=True),
        ErasureLink("child of spared", ("spared",)),
    ]
    for order in permutations(links):
        lineage = Lineage([])
        lineage.add_erased(["root"])
        for link in order:
            lineage.add_link(link)
        before, after = lineage.take_calls()
        assert [call.id for call in before] == ["grandchild"]
        assert [call.id for call in after] == ["child"]


def test_value_is_not_found_within_a_longer_word() -> None:
    texts = ("@model/c1", "tenant-c1", "c10", "abc1")
    assert [mentions(text, {"c1", ""}) for text in texts] == [True, True, False, False]
