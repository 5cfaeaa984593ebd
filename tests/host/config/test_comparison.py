"""Members with different settings refuse each other, so a check of their directory compares them."""

from __future__ import annotations

import pytest

from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.host.config.loader import check_files
from bftkit.plugins import load_engines


@pytest.mark.parametrize(
    ("setting", "other", "key", "message"),
    [
        (
            "checkpoint_interval = 128",
            "checkpoint_interval = 256",
            "limits.checkpoint_interval",
            "n2 has 256, and n0, n1, n3 128",
        ),
        ("leader_share = 1", "leader_share = 2", "members[0].leader_share", "members.n0.leader_share: n2 has 2, and"),
    ],
)
def test_a_setting_that_one_member_has_alone_is_an_error(tmp_path, setting, other, key, message):
    write_testnet(tmp_path / "net", NewCluster(base_port=30_000))
    file = tmp_path / "net" / "n2" / "genesis.toml"
    file.write_text(file.read_text().replace(setting, other, 1))
    (problem,) = check_files([tmp_path / "net"], load_engines())
    assert (problem.file, problem.key, problem.line > 1) == (str(file), key, True)
    assert message in problem.message
