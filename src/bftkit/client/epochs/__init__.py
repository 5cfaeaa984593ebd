"""Which epoch a client trusts: `tracker` follows the chain, `gate` applies the lease, and `store` saves the epoch."""
