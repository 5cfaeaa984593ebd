"""Read, check and write the configuration files `bftkit.toml` and `genesis.toml`."""
