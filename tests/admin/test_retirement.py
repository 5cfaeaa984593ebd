"""Which directories belong to members that have left."""

import msgspec
import pytest

from bftkit.admin.retirement import removed_dirs
from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.core.membership import Member
from bftkit.host.config.loader import epoch_config
from bftkit.plugins import load_engine
from bftkit.protocol.wire.auth import SigningKey


@pytest.mark.full
@pytest.mark.parametrize(
    ("later", "removed"),
    [
        (["same"], []),
        (["other key"], []),
        (["absent"], ["n3"]),
        (["other key", "absent"], ["n3"]),
        (["absent", "other key"], ["n3"]),
        (["absent", "same"], []),
    ],
)
def test_a_directory_is_judged_by_its_name_and_key(tmp_path, later, removed):
    first = epoch_config(write_testnet(tmp_path / "net", NewCluster(base_port=30_000)), load_engine("pbft"), 0)
    n3 = {"same": first.members[3:], "other key": (Member("n3", SigningKey.generate().public_key),), "absent": ()}
    epochs = [first, *(msgspec.structs.replace(first, members=first.members[:3] + n3[each]) for each in later)]
    assert [directory.name for directory in removed_dirs(tmp_path / "net", epochs)] == removed
