"""Only an upgrade from the previous release can be held."""

import asyncio
import random

import pytest
from tests.cluster.flaky_registers import FlakyRegisters

from perdure.core.errors import InvalidConfiguration
from perdure.engine.commands.apply_version import APPLY_VERSION, LIVE_VERSION_MIN, VERSIONS
from perdure.node.runtime.upgrade_hold import UpgradeHold, place_hold, settle_hold

OLD, PREVIOUS = LIVE_VERSION_MIN - 1, LIVE_VERSION_MIN


def held_after_start(setting, *, stored=0, reached, supported=None):
    """Returns the version at which the upgrade is held. A refusal must write nothing."""

    async def start():
        registers = FlakyRegisters(random.Random(1))
        if stored:
            await place_hold(registers, stored, APPLY_VERSION)
        before = dict(registers.values)
        versions = {"reached": reached, "supported": supported or reached, "known": APPLY_VERSION}
        try:
            await settle_hold(registers, setting, **versions)
        except InvalidConfiguration:
            assert registers.values == before
            raise
        hold = UpgradeHold(registers, APPLY_VERSION, lambda: reached)
        await hold.load()
        return hold.held_version

    return asyncio.run(start())


@pytest.mark.parametrize("reached", [OLD, PREVIOUS, APPLY_VERSION])
@pytest.mark.parametrize("setting", [None, False])
def test_nothing_is_held_unless_the_setting_asks(setting, reached):
    assert held_after_start(setting, reached=reached) == 0


def test_upgrade_from_the_previous_release_is_held():
    assert held_after_start(True, reached=PREVIOUS) == PREVIOUS
    assert held_after_start(True, reached=APPLY_VERSION) == 0


@pytest.mark.parametrize("setting", [None, False, True])
def test_no_setting_ends_a_hold_at_the_previous_release(setting):
    assert held_after_start(setting, stored=PREVIOUS, reached=PREVIOUS) == PREVIOUS


@pytest.mark.parametrize(("setting", "stored"), [(True, 0), (True, OLD), (None, OLD)])
def test_older_hold_is_refused_with_the_way_forward(setting, stored):
    with pytest.raises(InvalidConfiguration, match=f"{VERSIONS[OLD]}.*HOLD_UPGRADE=false"):
        held_after_start(setting, stored=stored, reached=OLD)


def test_older_hold_is_refused_although_every_node_ran_the_previous_release():
    with pytest.raises(InvalidConfiguration):
        held_after_start(None, stored=OLD, reached=OLD, supported=PREVIOUS)


def test_older_hold_ends_on_request():
    assert held_after_start(False, stored=OLD, reached=OLD) == 0


def test_older_hold_that_the_tables_have_passed_holds_them_where_they_are():
    assert held_after_start(None, stored=OLD, reached=PREVIOUS) == PREVIOUS
