"""The Hypothesis profiles of the tests and of the mutants' hunts."""

import os

from hypothesis import HealthCheck, settings


def load_profile() -> None:
    """Load the profile that `HYPOTHESIS_PROFILE` names. The default is repeatable.

    A property takes its settings when it is defined, so call this function before importing a test.
    """
    settings.register_profile("ci", derandomize=True, deadline=None, print_blob=True)
    slow = [HealthCheck.too_slow]
    settings.register_profile("explore", deadline=None, max_examples=2_000, suppress_health_check=slow)
    settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "ci"))
