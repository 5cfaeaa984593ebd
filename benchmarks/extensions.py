"""Measure what vote extensions cost, in virtual time: `python -m benchmarks.extensions`.

Each chain is always busy, and its blocks are otherwise almost empty. Its application has no extensions, only *uses*
them in `propose`, or also *carries* them in its payload. Virtual time charges nothing for a signature.
"""

import argparse

from benchmarks.conditions import ConditionedWorld, Conditions
from benchmarks.publishing import report
from benchmarks.tables import markdown
from bftkit.chain import Block, Extension, ProposalContext
from bftkit.testing.simulator.ledger import Ledger

EXTENSION_BYTES = 1_024
CONDITIONS = Conditions(uplink_mbit=100, delay_ms=50)
WARM_UP_BLOCKS, BLOCKS = 3, 8


class Using(Ledger):
    def extend(self, block: Block) -> bytes:
        return bytes(EXTENSION_BYTES)

    def validate_extension(self, extension: Extension) -> bool:
        return True


class Carrying(Using):
    def propose(self, context: ProposalContext) -> bytes:
        return b"" if context.extensions is None else context.extensions.encode()


APPLICATIONS = {"none": Ledger, "used": Using, "carried": Carrying}


def row(validators: int, name: str) -> list[str]:
    class World(ConditionedWorld):
        ledger_type = APPLICATIONS[name]

    world = World(validators, "pbft", CONDITIONS)
    world.set_busy(is_busy=True)
    world.start()
    for _ in range(WARM_UP_BLOCKS):
        world.next_block()
    began_ms, before = world.now_ms, world.received.total()
    for _ in range(BLOCKS):
        world.next_block()
    received_kb = (world.received.total() - before) / BLOCKS / validators / 1_000
    return [str(validators), name, f"{(world.now_ms - began_ms) / BLOCKS:.0f}", f"{received_kb:.1f}"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--validators", type=int, nargs="+", default=[4, 100])
    parser.add_argument("--publish", action="store_true", help="also write the result into the documentation")
    options = parser.parse_args()
    rows = [row(validators, name) for validators in options.validators for name in APPLICATIONS]
    table = markdown(["validators", "extensions", "ms per block", "kB per block and validator"], rows)
    report("extensions", table, "Command: `uv run python -m benchmarks.extensions`", publish=options.publish)


if __name__ == "__main__":
    main()
