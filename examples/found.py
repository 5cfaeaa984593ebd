"""Create the files of a chain whose validators all run on this machine: python found.py DIRECTORY FIRST_PORT."""

import sys
from pathlib import Path

from bftkit import Genesis, SigningKey
from bftkit.chain import write_genesis, write_private_key

directory, port = Path(sys.argv[1]), int(sys.argv[2])
keys = [SigningKey.generate() for _ in range(4)]
genesis = Genesis("example-1", {key.public_key: 1 for key in keys}, engine="pbft")
seeds = [f"127.0.0.1:{port + index}" for index in range(len(keys))]
for index, key in enumerate(keys):
    home = directory / f"n{index}"
    home.mkdir(parents=True)
    write_private_key(home / "node.key", key)
    write_genesis(genesis, home / "genesis.toml")
    (home / "node.toml").write_text(f'engine = "pbft"\nlisten = "{seeds[index]}"\nseeds = {seeds}\n', encoding="utf-8")
