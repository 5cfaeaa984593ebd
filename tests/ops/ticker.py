"""The smallest application for `--factory`: its state is its height, and it makes a block every 100 ms."""

from bftkit.chain import BlockParameters, Executed, Validator


class Ticker:
    def __init__(self, directory):
        self.file = directory / "height"

    def tip(self):
        return int(self.file.read_text()) if self.file.exists() else 0

    def propose(self, context):
        return b"tick"

    def validate(self, block, pending):
        return True

    def execute(self, block):
        return Executed(block.height, block.height.to_bytes(8), parameters=BlockParameters(100, None, 1 << 20))

    def commit(self, block, certificate):
        (new := self.file.with_suffix(".new")).write_text(str(block.height))
        new.replace(self.file)


def open_node(home):
    return Validator(home.config(), home.key(), Ticker(home.path))
