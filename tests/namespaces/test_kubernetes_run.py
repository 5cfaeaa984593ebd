"""The pods of the Helm chart form a cluster in network namespaces."""

import subprocess
import sys

import pytest

from tests.docs.pages import ROOT
from tests.namespaces.control_plane import missing_programs
from tests.namespaces.network import obstacle

ISOLATED = ["unshare", "--net", "--pid", "--mount-proc", "--kill-child"]
"""All processes of the run end with it. Without a user namespace, so only for root: pods run as another user."""


@pytest.mark.slow
@pytest.mark.timeout(1500)
@pytest.mark.page("docs/operate/kubernetes.md")
def test_the_pods_survive_a_rolling_restart_and_a_lost_volume(tmp_path):
    if reason := missing_programs() or obstacle(("unshare", "nsenter", "setpriv", "ip"), [*ISOLATED, "true"]):
        pytest.skip(reason)
    subprocess.run([*ISOLATED, sys.executable, "-m", "tests.namespaces.kubernetes_run", tmp_path], cwd=ROOT, check=True)
