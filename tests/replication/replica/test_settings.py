"""A replica's place in an epoch, and what it is not built for."""

import msgspec
import pytest

from bftkit.core.checkpoint import EMPTY_CHECKPOINT
from bftkit.core.epoch import Genesis, Governed
from bftkit.core.leader_schedule import schedule_of
from bftkit.replication.replica.settings import InstalledApplication, ReplicaSettings
from tests.replication.replica.parts import Options, genesis_of, scripted_spec


@pytest.mark.parametrize(("successive", "refused"), [(1, False), (2, True)])
def test_shares_with_which_one_silent_member_stops_the_others_are_refused(successive, refused):
    spec = msgspec.structs.replace(scripted_spec(), consecutive_leaders_needed=lambda options: successive)
    config = genesis_of(spec=spec).config
    heavy = (msgspec.structs.replace(config.members[0], leader_share=8), *config.members[1:])
    genesis = Genesis(msgspec.structs.replace(config, members=heavy), EMPTY_CHECKPOINT)
    if refused:
        with pytest.raises(ValueError, match="3, 1, 1, 1 instead"):
            ReplicaSettings(0, spec, genesis, Options())
    else:
        assert ReplicaSettings(0, spec, genesis, Options()).context.leaders.leader(0) == 0


@pytest.mark.parametrize(
    ("installed", "problem"),
    [
        (InstalledApplication("Bank", 3), None),
        (InstalledApplication("Bank", 2), None),
        (InstalledApplication("Bank", 1), "this node runs version 1 of Bank, not 2"),
        (InstalledApplication("Store", 2), "this cluster runs Bank, not Store: start n0 with the cluster's"),
    ],
)
def test_an_epoch_names_its_application_and_the_version(installed, problem):
    spec, first = scripted_spec(), genesis_of()
    upgraded = msgspec.structs.replace(first.config, application="Bank", application_version=2)
    before = ReplicaSettings(0, spec, first, Options()).running(installed)  # the first epoch takes any application
    after = Genesis(upgraded, EMPTY_CHECKPOINT)
    if problem is None:
        assert before.after(after, spec).application == installed
    else:
        with pytest.raises(ValueError, match=problem):
            before.after(after, spec)


def test_the_application_leaves_the_rest_of_the_settings_as_it_is():
    settings, installed = ReplicaSettings(0, scripted_spec(), genesis_of(), Options()), InstalledApplication("Bank", 1)
    settings.context = msgspec.structs.replace(settings.context, leaders=schedule_of([1, 2, 1, 1]))
    assert vars(settings.running(installed)) == vars(settings) | {"application": installed}
    assert settings.application is None


def test_a_governed_group_caps_the_shares_that_its_engine_cannot_run():
    spec = msgspec.structs.replace(scripted_spec(), consecutive_leaders_needed=lambda options: 2)
    config = genesis_of(spec=spec).config
    heavy = (*config.members[1:], msgspec.structs.replace(config.members[0], leader_share=8))
    genesis = Genesis(msgspec.structs.replace(config, members=heavy, governed=Governed()), EMPTY_CHECKPOINT)
    assert ReplicaSettings(0, spec, genesis, Options()).context.leaders == schedule_of([3, 1, 1, 1])
