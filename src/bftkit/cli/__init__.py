"""The command-line interface. Start with `main.py`. `bftkit X` is implemented in `X.py` or the package `X`."""
