"""The entry point of `bftkit` and `python -m bftkit`: it runs without the extra `cli`, in order to ask for it."""

import gc
import json
import sys

from bftkit.extras import missing_extra


def main() -> None:
    """Run the command line of this process; exit with 2 if a package of the extra `cli` is missing."""
    if problem := missing_extra("the command line", "click", "rich", "rich_click"):
        sys.stderr.write(f"bftkit: {problem}\n")
        if "--json" in sys.argv:
            sys.stdout.write(json.dumps({"error": problem, "kind": "ConfigurationError"}) + "\n")
        sys.exit(2)
    # Imports make many objects and little garbage. The zeros are for gateways and signers: see `freeze_heap`.
    gc.set_threshold(50_000, 0, 0)
    from bftkit.cli import main as command_line

    command_line.main()


if __name__ == "__main__":
    main()
